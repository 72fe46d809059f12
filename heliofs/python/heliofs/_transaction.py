"""Rejects the uses of a transaction in which fsspec would drop files without an error."""

import os
from typing import Any

from fsspec import transaction


class Transaction(transaction.Transaction):  # type: ignore[misc]
    def __init__(self, fs: Any) -> None:
        super().__init__(fs)
        self._process = os.getpid()

    def start(self) -> None:
        reject_nesting(self.fs)
        self._process = os.getpid()
        super().start()

    def complete(self, commit: bool = True) -> None:
        fs = self.fs
        try:
            super().complete(commit)
        finally:
            # After a failure, older versions of fsspec would defer every later write.
            fs._intrans, fs._transaction = False, None

    def check_process(self) -> None:
        if self._process != os.getpid():
            raise RuntimeError("a forked child cannot write in its parent's transaction")


def reject_nesting(fs: Any) -> None:
    """A second start would forget the files of the first."""
    if fs._intrans:
        raise RuntimeError("this file system is already in a transaction")
