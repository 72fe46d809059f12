"""An outage of the bucket explains some errors, but no older data and no failed write."""

import unittest
from dataclasses import replace

from differential.calls import Actor, Error, Event, Fault, call
from differential.checker import violation
from differential.outages import can_go_on

A, B = Actor("a", 1), Actor("b", 1)
EIO = Error("EIO")
OUTAGE = [Fault("outage", "the bucket", 10, 20, io_timeout=4)]


def failed(name, *arguments, began=11, ended=15, got=EIO):
    event = Event(A, call(name, "f", *arguments), None, got, began, ended)
    return replace(event, went_on=can_go_on(event))


def read(got, began=16, ended=16):
    return Event(B, call("read", "f", 3), b"new", got, began, ended)


def opening(flags, actor=A):
    return Event(actor, call("open", "f", "f", flags), None, None, 0, 1)


class Outages(unittest.TestCase):
    def rejects_last(self, *events, faults=OUTAGE):
        self.assertIs(violation(events, faults), events[-1])

    def test_calls_that_need_the_bucket_may_fail(self):
        for event in (failed("close"), failed("fsync"), failed("open", "f", "RDWR"), read(EIO)):
            self.assertIsNone(violation([event, read(b"new", 21, 21)], OUTAGE))

    def test_an_error_needs_an_outage_that_has_outlasted_the_wait(self):
        self.rejects_last(failed("close", began=1, ended=9))
        self.rejects_last(failed("close", began=10, ended=11))
        self.rejects_last(failed("close", began=25, ended=30))
        self.rejects_last(failed("close"), faults=[Fault("upgrade", "a", 10, 20)])

    def test_no_other_error_is_allowed(self):
        for name in ("ESTALE", "ENOENT", "EINTR"):
            self.rejects_last(failed("close", got=Error(name)))
        self.rejects_last(failed("mkdir"))

    def test_a_failed_close_or_fsync_excuses_no_older_content(self):
        for event in (failed("close"), failed("fsync"), failed("open", "f", "RDWR")):
            for got in (b"old", b"", b"ne"):
                self.rejects_last(event, read(got))
                self.rejects_last(event, read(got, 30, 30))

    def test_only_a_read_that_has_waited_may_be_short(self):
        self.assertIsNone(violation([read(b"ne", began=12)], OUTAGE))
        for got in (b"", b"ol"):
            self.rejects_last(read(got, began=12))

    def test_only_a_synchronous_write_may_fail(self):
        write = failed("write", 3, "w00001")
        for flags in ("WRONLY|SYNC", "RDWR|APPEND|DSYNC"):
            self.assertIsNone(violation([write], OUTAGE, [opening(flags), write]))
            self.rejects_last(opening(flags), opening("WRONLY"), write)
            self.rejects_last(opening(flags, B), write)

    def test_a_failed_unlock_leaves_the_content_unknown(self):
        self.assertIsNone(violation([failed("unlock", "flock"), read(b"old")], OUTAGE))
