"""The checker must reject regions that misreport their state, or do not return to service."""

import unittest

from ..facts import Replication, Visit
from .history import NEW, OLD, History, mirrored, writes


def lagging(seconds, tree=OLD, began=0):
    return Visit(tree, replication=Replication(seconds, "a"), began=began)


class Health(unittest.TestCase):
    def test_a_healthy_mirror_is_readable_and_follows(self):
        for visit, rules in (
            (Visit(OLD, healthy=True), []),
            (Visit(OLD, caught_up=False), []),
            (Visit(None, healthy=True), ["health"]),
            (Visit(OLD, healthy=True, caught_up=False), ["health"]),
        ):
            self.assertEqual(mirrored().broken("restart b bare", a=writes(OLD), b=visit), rules)

    def test_a_mirror_without_a_source_is_not_healthy(self):
        self.assertEqual(mirrored().broken("stop a", b=Visit(OLD, healthy=True)), ["health"])

    def test_a_cluster_that_cannot_lose_a_node_is_not_healthy(self):
        History(three=True).good("stop-node a leader", a=writes(OLD, level=False))
        visit = writes(OLD, level=False, healthy=True)
        self.assertEqual(History(three=True).broken("stop-node a leader", a=visit), ["health"])


class Redundancy(unittest.TestCase):
    def test_a_cluster_survives_the_loss_of_a_node(self):
        visit = Visit(None, responds=False, level=False)
        self.assertIn("redundancy", History(three=True).broken("stop-node a follower", a=visit))

    def test_a_restored_node_catches_up(self):
        history = History(three=True).good("save-node a follower", a=writes(OLD))
        broken = history.broken("restore-node a", a=writes(OLD, level=False))
        self.assertEqual(broken, ["redundancy"])


class Mirrors(unittest.TestCase):
    def test_a_lag_covers_the_time_without_contact_or_is_unknown(self):
        for seconds, rules in ((10.5, []), (None, []), (0, ["lag"]), (8, ["lag"])):
            history = mirrored().good("stop a", b=lagging(0), ended=100)
            self.assertEqual(history.broken("restart b", b=lagging(seconds, began=110)), rules)

    def test_a_lag_covers_the_age_of_a_missing_commit(self):
        for visit, rules in (
            (lagging(0, began=110), ["lag"]),
            (lagging(11, began=110), []),
            (lagging(0, NEW, began=110), []),
        ):
            history = mirrored().good("gc a plain", a=writes(OLD))
            history.good("write f1", a=writes(NEW), ended=100)
            self.assertEqual(history.broken("restart b", a=writes(NEW), b=visit), rules)

    def test_a_recovery_does_not_make_a_mirror_differ(self):
        visit = Visit(OLD, replication=Replication(diverged=True))
        broken = mirrored().good("wipe a").broken("recover a latest sure", a=writes(OLD), b=visit)
        self.assertEqual(broken, ["divergence"])


class Liveness(unittest.TestCase):
    def test_one_region_writes_and_every_other_one_catches_up(self):
        for a, b, is_live in (
            (Visit(OLD), writes(OLD), True),
            (Visit(OLD), Visit(OLD), False),
            (writes(OLD), writes(OLD), False),
            (Visit(OLD, caught_up=False), writes(OLD), False),
            (Visit({"f1": "unreadable"}), writes(OLD), False),
            (Visit(None), writes(OLD), False),
        ):
            history = mirrored().good("promote b", b=writes(OLD))
            self.assertEqual("liveness" not in history.broken("heal", a=a, b=b), is_live, (a, b))

    def test_a_cluster_that_is_behind_must_not_stay_read_only(self):
        history = History().good("save-disk a alone", a=writes(OLD))
        history.good("roll-disk-back a", a=Visit(OLD))
        self.assertEqual(history.broken("heal", a=Visit(OLD)), ["liveness"])
