"""The checker must reject replica buckets that lose files, or whose faults are hidden or spread."""

import unittest

from ..facts import UNREADABLE, Replication, Visit
from .history import OLD, History, writes


def replicated(complete=True):
    return History().good("mirror b replica s3", a=writes(OLD), b=Visit(OLD, complete=complete))


class Replicas(unittest.TestCase):
    def test_a_complete_file_survives_a_disaster(self):
        for tree, rules in ((OLD, []), ({"f1": UNREADABLE}, ["survival"]), (None, ["survival"])):
            self.assertEqual(replicated().broken("disaster b", b=writes(tree)), rules)

    def test_the_backup_of_a_mirror_keeps_its_moment(self):
        for tree, rules in ((OLD, []), ({}, ["kept"]), ({"f1": UNREADABLE}, ["kept"]), (None, ["kept"])):
            mirror = Visit(OLD, bucket="bucket4")
            history = History().good("mirror b replica", a=writes(OLD), b=mirror)
            history.good("keep b", a=writes(OLD), b=mirror, kept={"bucket4": OLD})
            broken = history.broken("remove f1", a=writes({}), b=Visit({}), kept={"bucket4": tree})
            self.assertEqual(broken, rules)

    def test_a_broken_replica_is_unhealthy_and_still_readable(self):
        for visit, rules in (
            (Visit(OLD, complete=False), []),
            (Visit(OLD, complete=False, healthy=True), ["copying"]),
            (Visit(None, complete=False), ["fallback"]),
        ):
            broken = replicated().broken("break-replica b down", a=writes(OLD), b=visit)
            self.assertEqual(broken, rules)

    def test_the_end_of_a_chain_has_the_lag_of_its_middle(self):
        for seconds, rules in ((20, []), (0.3, ["lag"])):
            history = replicated()
            history.good("mirror c shared chained", a=writes(OLD), b=Visit(OLD), c=Visit(OLD))
            history.good("stop a", b=Visit(OLD), c=Visit(OLD))
            middle = Visit(OLD, replication=Replication(20, "a"), began=20)
            end = Visit(OLD, replication=Replication(seconds, "b"), began=20)
            self.assertEqual(history.broken("gc b plain", b=middle, c=end), rules)

    def test_the_end_of_a_chain_does_not_write_beside_the_owner(self):
        history = replicated()
        history.good("mirror c shared chained", a=writes(OLD), b=Visit(OLD), c=Visit(OLD))
        history.good("stop b", a=writes(OLD), c=Visit(OLD))
        self.assertIn("one-writer", history.broken("force c sure", a=writes(OLD), c=writes(OLD)))
