"""The writes of a program that has ended must be there, unless its mount was silent."""

import unittest

from differential.calls import Actor, Error, Event, Fault, call
from differential.checker import violation
from differential.symptoms import symptom

A, B = Actor("a", 1), Actor("b", 1)
STALE = Event(B, call("read", "f", 3), b"new", b"old", 4, 5)


def job(*names):
    return [Event(A, call(it, "f"), None, None, 0, 1) for it in ("spawn", *names)]


KILLED, MAPPED = job("write", "kill"), job("close", "store", "exit")


class Endings(unittest.TestCase):
    def test_older_content_is_wrong_while_the_writers_mount_is_in_contact(self):
        for fault in (
            Fault("upgrade", "a", 2, 3),
            Fault("kill", "the leader", 2, 3),
            Fault("outage", "the bucket", 0, 9, io_timeout=1),
            Fault("crash", "b", 2, 3),
            Fault("crash", "a", -2, -1),
            Fault("crash", "a", 6, 7),
        ):
            for events in (KILLED, MAPPED):
                self.assertIs(violation([*events, STALE], [fault]), STALE)

    def test_a_silent_mount_excuses_only_writes_that_no_call_has_confirmed(self):
        for kind in ("crash", "freeze", "partition"):
            faults = [Fault(kind, "a", 2, 3)]
            for events in (KILLED, MAPPED):
                self.assertIsNone(violation([*events, STALE], faults))
                self.assertIs(violation([STALE, *events], faults), STALE)
            for last in ("close", "fsync", "msync"):
                self.assertIs(violation([*job("store", last, "kill"), STALE], faults), STALE)

    def test_the_death_of_the_spare_mount_excuses_nothing(self):
        faults = [Fault("kill-spare", "a", 2, 5)]
        failed = Event(B, STALE.call, b"new", Error("EIO"), 4, 5)
        for wrong in (STALE, failed):
            self.assertIs(violation([*job("write", "close_blindly"), wrong], faults), wrong)

    def test_the_symptom_says_how_the_writer_has_ended(self):
        for events, text in ((KILLED, "killed program"), (MAPPED, "outlived its descriptor")):
            self.assertIn(text, symptom(STALE, [*events, STALE], []))
