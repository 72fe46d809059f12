"""The checker must reject bad histories, and accept their good counterparts."""

import unittest

from ..checker import HEALTH_DELAY, LINEAGE_DELAY
from ..facts import Visit
from .history import (
    COUNTED,
    NEW,
    OLD,
    History,
    lagging_mirror,
    mirrored,
    old_disk,
    writes,
)


def recovered():
    return History().good("stop a").good("recover b latest plain", b=writes(OLD))


class OneWriter(unittest.TestCase):
    def test_a_former_cluster_must_stop_within_the_delay(self):
        recovered().good("boot a", a=Visit(OLD), b=writes(OLD))
        history = recovered()
        self.assertEqual(history.broken("boot a", a=writes(OLD), b=writes(OLD)), ["one-writer"])
        self.assertEqual(history.violations[0].grace, LINEAGE_DELAY)

    def test_an_owner_that_is_down_still_counts(self):
        self.assertEqual(recovered().good("stop b").broken("boot a", a=writes(OLD)), ["one-writer"])

    def test_a_cluster_that_cannot_learn_of_the_takeover_is_excused(self):
        history = (
            mirrored().good("stop a").good("outage bucket").good("force b sure", b=writes(OLD))
        )
        history.good("stop b").good("repair").good("boot a", a=writes(OLD))

    def test_nobody_writes_a_destroyed_volume(self):
        self.assertEqual(mirrored().broken("destroy a force", b=writes(OLD)), ["one-writer"])


class Files(unittest.TestCase):
    def test_a_missing_damaged_stale_or_extra_file_is_a_violation(self):
        for tree in (None, {}, {"f1": "unreadable"}):
            self.assertEqual(History().broken("gc a plain", a=writes(tree)), ["files"], tree)
        for tree in ({"f1": "damaged"}, {"f1": "1"}, {**OLD, "f2": "2"}):
            broken = History().broken("gc a plain", a=writes(tree))
            self.assertEqual(broken, ["files", "bytes"], tree)
        self.assertEqual(old_disk().broken("gc a plain", a=writes(OLD)), ["files"])

    def test_wrong_bytes_have_no_grace_period(self):
        history = History()
        history.broken("gc a plain", a=writes({"f1": "damaged"}))
        self.assertEqual(history.violations[0].grace, 0)

    def test_a_failed_write_may_take_effect_but_not_later(self):
        History().good("write f1", ok=False, a=writes({"f1": "4"}))
        history = History().good("write f1", ok=False, a=writes(OLD))
        self.assertEqual(history.broken("gc a plain", a=writes({"f1": "4"})), ["files"])

    def test_a_planned_promotion_loses_nothing_whatever_it_says(self):
        self.assertEqual(mirrored().broken("promote b", said=COUNTED, b=writes({})), ["files"])

    def test_a_forced_promotion_must_announce_and_count_its_loss(self):
        for said, rules in (
            (COUNTED, []),
            ("lost: at least 0 entries", ["loss-count"]),
            ("lost: not known; the backup in /bucket1 cannot be read", []),
            ("lost: not known; the backup in /bucket4 cannot be read", ["loss-count"]),
            ("lost: nothing", ["files", "loss-count"]),
            ("0 commits that the backup has", ["files", "loss-count"]),
        ):
            self.assertEqual(
                lagging_mirror().broken("force b sure", said=said, b=writes(OLD)), rules
            )

    def test_an_announcement_does_not_excuse_what_the_mirror_had(self):
        self.assertEqual(
            lagging_mirror().broken("force b sure", said=COUNTED, b=writes({})), ["files"]
        )

    def test_a_cluster_that_is_behind_writes_only_after_an_announcement(self):
        old_disk().good("roll-disk-back a", a=Visit(OLD))
        old_disk().good("roll-disk-back a", said=COUNTED, a=writes(OLD))
        self.assertEqual(old_disk().broken("roll-disk-back a", a=writes(OLD)), ["files"])

    def test_a_warning_does_not_excuse_a_later_recovery(self):
        history = old_disk().good("roll-disk-back a", said=COUNTED, a=Visit(OLD))
        self.assertIn("files", history.broken("recover-in-place a latest", a=writes(OLD)))

    def test_the_backup_keeps_the_files_while_there_is_no_owner(self):
        history = old_disk().good("roll-disk-back a", a=Visit(OLD), moments={"latest": NEW})
        self.assertEqual(
            history.broken("gc a plain", moments={"latest": {"f1": "unreadable"}}), ["files"]
        )

    def test_a_recovery_or_a_drill_gives_the_moment_that_was_asked_for(self):
        old_disk().good("recover-in-place a m1", said=COUNTED, a=writes(OLD))
        self.assertEqual(old_disk().broken("recover-in-place a m1", a=writes(NEW)), ["files"])
        self.assertEqual(old_disk().broken("drill b @m1", a=writes(NEW), b=Visit(NEW)), ["files"])


class MarksAndTokens(unittest.TestCase):
    def test_a_mark_keeps_its_bytes(self):
        old_disk().good("stop a", moments={"m1": OLD, "@m1": OLD})
        for moments in ({"m1": NEW}, {"@m1": NEW}, {"m1": None}):
            self.assertEqual(old_disk().broken("stop a", moments=moments), ["marks"])

    def test_a_revoked_token_stays_revoked_in_an_earlier_moment(self):
        visit = writes(OLD, accepted_tokens=frozenset({"token1"}))
        history = old_disk().good("wipe a")
        self.assertEqual(history.broken("recover b m1 plain", said=COUNTED, b=visit), ["tokens"])

    def test_a_revoked_token_stays_revoked_on_an_old_disk(self):
        visit = Visit(OLD, accepted_tokens=frozenset({"token1"}))
        self.assertEqual(old_disk().broken("roll-disk-back a", a=visit), ["tokens"])

    def test_a_recovery_brings_the_tokens_back(self):
        history = History().good("wipe a")
        visit = Visit(OLD, writable=True)
        self.assertEqual(history.broken("recover a latest plain", a=visit), ["tokens"])


class Bytes(unittest.TestCase):
    def test_a_mirror_may_be_behind_or_fail_but_never_gives_other_bytes(self):
        for tree, rules in (({}, []), ({"f1": "unreadable"}, []), ({"f1": "damaged"}, ["bytes"])):
            self.assertEqual(mirrored().broken("stop a", b=Visit(tree)), rules)

    def test_a_disk_cache_never_gives_other_bytes(self):
        cached = {"a": {**OLD, "probe": "damaged"}}
        self.assertEqual(History().broken("gc a plain", a=writes(OLD), cached=cached), ["bytes"])

    def test_a_mount_never_gives_another_file_even_in_an_outage(self):
        history = History().good("attach a", a=writes(OLD))
        clients = {"a": Visit({"f2": "2"})}
        self.assertEqual(history.broken("outage bucket", clients=clients), ["bytes"])


class Clients(unittest.TestCase):
    def test_a_mount_that_names_the_owner_follows_it(self):
        for client, rules in (
            (writes(OLD), []),
            (Visit(OLD), ["clients"]),
            (writes({}), ["clients"]),
        ):
            history = mirrored().good("attach all", a=writes(OLD))
            broken = history.broken("promote b", b=writes(OLD), clients={"all": client})
            self.assertEqual(broken, rules)

    def test_a_mount_that_names_only_the_former_source_may_stay_behind(self):
        history = mirrored().good("attach a", a=writes(OLD))
        history.good("promote b", b=writes(OLD), clients={"a": Visit(OLD)})


class Rebuilding(unittest.TestCase):
    def lost_primary(self):
        history = History().good("mirror b replica", a=writes(OLD, bucket="bucket1"), b=Visit(OLD))
        history.good("wipe a").good("force b sure", b=writes(OLD, bucket="bucket4"))
        history.model.bucket = "bucket4"
        return history

    def test_a_region_adopts_its_former_bucket_without_force(self):
        self.lost_primary().good("mirror a former", b=writes(OLD))
        for outcome in ({"ok": False}, {"said": "following the hint"}):
            broken = self.lost_primary().broken("mirror a former", b=writes(OLD), **outcome)
            self.assertEqual(broken, ["adoption"])

    def test_a_hint_never_costs_a_file(self):
        visit = writes({"f1": "unreadable"})
        broken = self.lost_primary().broken("mirror a former", said="following the hint", b=visit)
        self.assertEqual(broken, ["hints", "adoption"])


class WithoutBackup(unittest.TestCase):
    def replaced(self):
        history = History(backup=False).good("write f2", a=writes({**OLD, "f2": "4"}))
        history.good("save-disk a alone", a=writes({**OLD, "f2": "4"}))
        return history.good("write f1", a=writes({**NEW, "f2": "4"}))

    def test_an_old_disk_shows_its_own_files_and_may_lack_those_that_were_replaced(self):
        for version in ("2", "unreadable"):
            visit = writes({"f1": version, "f2": "4"})
            self.replaced().good("roll-disk-back a", a=visit).good("heal", a=visit)

    def test_an_old_disk_excuses_nothing_else(self):
        for tree in ({**OLD, "f2": "unreadable"}, OLD, {"f1": "damaged", "f2": "4"}):
            self.assertIn("files", self.replaced().broken("roll-disk-back a", a=writes(tree)))

    def test_a_current_file_is_never_excused(self):
        visit = writes({"f1": "unreadable", "f2": "4"})
        self.assertEqual(self.replaced().broken("gc a plain", a=visit), ["files"])


class Reports(unittest.TestCase):
    def test_a_healthy_source_can_be_read_and_written(self):
        History().good("outage bucket", a=Visit(None))
        for visit in (Visit(OLD, healthy=True), writes({"f1": "unreadable"}, healthy=True)):
            history = History()
            self.assertEqual(history.broken("outage bucket", a=visit), ["health"])
            self.assertEqual(history.violations[0].grace, HEALTH_DELAY)

    def test_the_fence_store_does_not_vanish_silently(self):
        history = History(fenced=True).good("stop a")
        self.assertEqual(history.broken("recover b latest plain", b=writes(OLD)), ["fence"])

    def test_rejecting_everything_does_not_pass(self):
        self.assertEqual(History().broken("gc a plain", a=Visit(OLD)), ["progress"])
        self.assertEqual(
            History().broken("gc a plain", a=writes(OLD), backed_up=False), ["progress"]
        )
        self.assertEqual(
            History().good("wipe a").broken("recover b m1 sure", ok=False), ["progress"]
        )


class MutualMirrors(unittest.TestCase):
    def test_a_promotion_must_not_stop_the_mirror_in_the_other_direction(self):
        history = History().good("mirror b shared mutual", a=writes(OLD), b=Visit(OLD))
        broken = history.broken("promote b", a=Visit(OLD), b=writes(OLD), unreplicated=("own4",))
        self.assertEqual(broken, ["mutual"])
        self.assertEqual(history.good("wipe a", b=writes(OLD)).model.mutual, {})
