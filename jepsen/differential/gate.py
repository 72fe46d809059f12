"""Keeps crashes away from the episodes that rely on a close without fsync.

A crash may lose such data, and only the mount that crashed can report that.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class CrashGate:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._sheltered = 0
        self.is_crash_due = False

    @contextmanager
    def shelter(self) -> Iterator[bool]:
        """Yields whether crashes are kept away. The caller should leave once one is due."""
        with self._changed:
            granted = not self.is_crash_due
            self._sheltered += granted
        try:
            yield granted
        finally:
            with self._changed:
                self._sheltered -= granted
                self._changed.notify_all()

    @contextmanager
    def crashing(self) -> Iterator[None]:
        with self._changed:
            self.is_crash_due = True
            self._changed.wait_for(lambda: not self._sheltered)
        try:
            yield
        finally:
            self.is_crash_due = False
