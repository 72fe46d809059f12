"""The checker rejects wrong results, and accepts only the errors that a crash explains."""

import unittest

from differential.calls import Actor, Error, Event, Fault, call
from differential.checker import recovered_late, violation
from differential.report import difference

A, B, READER = Actor("a", 1), Actor("b", 1), Actor("a", 0)
EIO = Error("EIO")
WRITE = Event(A, call("write", "f", 3, "w00001"), 3, 3, 0, 1)
CRASH = [Fault("crash", "a", 2, 3)]


def read(actor, got, began=4):
    return Event(actor, call("read", "f", 3), b"new", got, began, 5)


class Checker(unittest.TestCase):
    def rejects_last(self, events, faults):
        self.assertIs(violation(events, faults), events[-1])

    def test_equal_results_pass(self):
        self.assertIsNone(violation([WRITE, read(B, b"new")], []))

    def test_a_crash_explains_neither_wrong_data_nor_other_errors(self):
        for got in (b"old", b"ne", b"", b"\0\0\0", Error("EINTR"), Error("ESTALE")):
            self.rejects_last([WRITE, read(A, got, began=2)], CRASH)

    def test_a_crash_does_not_explain_a_lost_lock(self):
        granted = Event(B, call("lock", "f", "flock", "try-write"), Error("EAGAIN"), None, 4, 5)
        self.rejects_last([WRITE, granted], CRASH)

    def test_an_error_needs_a_crash_of_its_own_mount_during_the_call(self):
        self.assertIsNone(violation([WRITE, read(A, EIO, began=2)], CRASH))
        self.rejects_last([WRITE, read(B, EIO, began=2)], CRASH)
        for kind, began in (("upgrade", 2), ("crash", -2), ("crash", 6)):
            self.rejects_last([WRITE, read(A, EIO, began=2)], [Fault(kind, "a", began, began + 1)])

    def test_a_crash_loses_no_write(self):
        self.rejects_last([WRITE, read(A, EIO)], CRASH)
        reopen = Event(A, call("open", "f", "f", "RDONLY"), None, EIO, 2, 4)
        self.rejects_last([WRITE, reopen], CRASH)
        for name in ("close", "fsync", "unlock"):
            self.rejects_last([WRITE, Event(A, call(name, "f"), None, EIO, 4, 5)], CRASH)

    def test_a_crash_loses_no_namespace_operation(self):
        for made in (call("mkdir", "d"), call("open", "f", "f", "WRONLY|CREAT")):
            self.rejects_last([Event(A, made, None, None, 0, 1), read(A, EIO)], CRASH)

    def test_no_fault_of_a_mount_excuses_a_lost_close_or_name(self):
        close = Event(A, call("close", "f"), None, None, 1, 1.5)
        mkdir = Event(A, call("mkdir", "d"), None, None, 0, 1)
        again = Event(B, call("mkdir", "d"), Error("EEXIST"), None, 2, 5)
        for kind in ("crash", "freeze", "partition", "kill-mount"):
            faults = [Fault(kind, "a", 2, 3)]
            self.rejects_last([mkdir, again], faults)
            for got in (b"", EIO, Error("ENOENT")):
                self.rejects_last([WRITE, close, read(A, got)], faults)
                self.rejects_last([WRITE, close, read(B, got, began=2)], faults)

    def test_calls_may_fail_on_a_killed_mount_but_not_on_a_silent_one(self):
        for failed in (read(A, EIO, began=2), read(A, Error("ENOTCONN"))):
            self.assertIsNone(violation([failed], [Fault("kill-mount", "a", 2, 3)]))
            for kind, began in (("freeze", 2), ("partition", 2), ("kill-mount", 6)):
                self.rejects_last([failed], [Fault(kind, "a", began, began + 1)])

    def test_only_a_revocation_during_a_crash_in_the_episode_is_a_late_recovery(self):
        self.assertTrue(recovered_late(0, CRASH, [2.5]))
        self.assertFalse(recovered_late(0, CRASH, [1, 4]))
        self.assertFalse(recovered_late(2.6, CRASH, [2.5]))
        self.assertFalse(recovered_late(0, [Fault("upgrade", "a", 2, 3)], [2.5]))

    def test_only_a_running_read_may_be_aborted(self):
        self.assertIsNone(violation([read(A, Error("ECONNABORTED"), began=1)], CRASH))
        self.rejects_last([WRITE, read(A, Error("ECONNABORTED"))], CRASH)

    def test_only_a_synchronous_write_reports_the_aborted_write_of_a_mapping(self):
        store = Event(A, call("store", "f", 0, 3, "w00001"), None, None, 0, 1)
        write = Event(A, WRITE.call, 3, Error("ECONNABORTED"), 4, 5)
        for flags, wrong in (("RDWR|SYNC", None), ("RDWR", write)):
            opening = Event(A, call("open", "f", "f", flags), None, None, 0, 0)
            self.assertIs(violation([opening, store, write], CRASH), wrong)

    def test_a_loss_is_silent_unless_a_writer_was_told(self):
        self.assertIsNone(violation([WRITE, read(A, EIO, began=2), read(B, b"old")], CRASH))
        self.rejects_last([WRITE, read(READER, EIO, began=2), read(B, b"old")], CRASH)

    def test_the_report_shows_the_bytes_that_differ(self):
        text = difference(read(B, b"n\0\0"))
        for part in ("b1 read(f, 3)", "bytes 1 to 2", "mount: ..", "local: ew"):
            self.assertIn(part, text)
