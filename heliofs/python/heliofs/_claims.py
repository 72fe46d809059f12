"""Keeps a dropped file from undoing what the program has done to its path since it was opened.

Python may free a file long after the program has forgotten it, as when a saved exception refers to
the attempt that failed.
"""

from __future__ import annotations

import itertools
from typing import ClassVar


class Claim:
    """The right of an unclosed file to be stored when it is dropped."""

    _all: ClassVar[set[Claim]] = set()
    _numbers = itertools.count()

    def __init__(self, path: str) -> None:
        self._path = path
        self._number = next(self._numbers)
        # Whether anything has been written to the file.
        self.has_data = False
        self._all.add(self)

    @property
    def is_valid(self) -> bool:
        return self in self._all

    def release(self) -> None:
        self._all.discard(self)

    def supersede_earlier(self) -> None:
        """Its file has been stored."""
        for other in self._all.copy():
            if other._path == self._path and other._number < self._number:
                other.release()

    @classmethod
    def supersede(cls, path: str) -> None:
        """The path has been replaced or removed, with all below it."""
        for claim in cls._all.copy():
            if f"{claim._path}/".startswith(f"{path}/"):
                claim.release()
