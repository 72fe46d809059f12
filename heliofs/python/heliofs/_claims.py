"""Keeps the unclosed files of this process from undoing its other writes to the same path.

Python may free a file long after the program has forgotten it, as when a saved exception refers to
the attempt that failed. A replacement is also a new inode, so it lacks whatever is appended to the
former file after the replacement was opened.
"""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Callable
from typing import Any, ClassVar

from ._tree import unless_missing


def _shown(path: str) -> str:
    """Without its first component, which stands for the root."""
    return "/" + path.partition("/")[2]


class Claim:
    """The right of an unclosed file to change its path. All paths are without symbolic links."""

    # By the hash of their path. Threads and finalizers share this without a lock, so no set is
    # ever removed.
    _groups: ClassVar[dict[int, set[Claim]]] = {}
    _GROUPS_MAX = 1 << 12
    _numbers = itertools.count()
    _valid: ClassVar[set[Claim]] = set()
    # During the exit, this module's globals may be gone.
    _unless_missing = unless_missing

    def __init__(self, path: str, is_append: bool, stat: Callable[[], dict[str, Any]]) -> None:
        self._stat = stat
        # What the file would replace if it were dropped.
        self._replaces = None if is_append else self._version()
        self._path = os.path.normpath(path)
        self._is_append = is_append
        self._number = next(self._numbers)
        self.is_stale = False
        # Whether anything has been written to the file.
        self.has_data = False
        # Of two threads, at least one sees the other's claim.
        self._group = self._group_of(self._path)
        self._group.add(self)
        self._valid.add(self)
        for other in self._at(path):
            if other._is_append and not is_append:
                other.is_stale = True
            elif is_append and not other._is_append:
                self.release()
                message = "this process is still replacing the file; close it before you append"
                raise OSError(errno.EBUSY, message, _shown(path))

    @property
    def is_valid(self) -> bool:
        return self in self._group

    def _version(self) -> tuple[int, float, int] | None:
        with self._unless_missing():
            info = self._stat()
            return info["ino"], info["mtime"], info["size"]
        return None

    def is_overtaken(self) -> bool:
        """Whether any client has stored something at the path since the file was opened."""
        return self._version() not in (None, self._replaces)

    def hand_on(self) -> None:
        """Its file was dropped and stored, as when a loop has opened the next one already."""
        for other in self._group.copy():
            if other._path == self._path:
                other._replaces = self._version()

    def check_write(self) -> None:
        if self.is_stale:
            message = "this process has begun to replace the file; open it again to append"
            raise OSError(errno.ESTALE, message, _shown(self._path))

    def release(self) -> None:
        self._group.discard(self)
        self._valid.discard(self)

    @classmethod
    def exist(cls) -> bool:
        return bool(cls._valid)

    def supersede_earlier(self) -> None:
        """Its file has been stored."""
        for other in self._group.copy():
            if other._path == self._path and (other._is_append or other._number < self._number):
                other._supersede()

    def _supersede(self) -> None:
        self.is_stale = self._is_append
        self.release()

    @classmethod
    def note_overwrite(cls, path: str) -> None:
        """The file gets new content. A local append would continue after that, and ours cannot."""
        for claim in cls._at(path):
            claim._supersede()

    @classmethod
    def note_removal(cls, path: str) -> None:
        """The path is removed, or is the target of a move, with all below it."""
        for claim in cls._below(path):
            claim.release()

    @classmethod
    def appends_below(cls, path: str) -> list[Claim]:
        return [it for it in cls._below(path) if it._is_append]

    @classmethod
    def _at(cls, path: str) -> list[Claim]:
        path = os.path.normpath(path)
        return [it for it in cls._group_of(path).copy() if it._path == path]

    @classmethod
    def _group_of(cls, path: str) -> set[Claim]:
        return cls._groups.setdefault(hash(path) % cls._GROUPS_MAX, set())

    @classmethod
    def _below(cls, path: str) -> list[Claim]:
        prefix = os.path.normpath(path) + "/"
        return [it for it in cls._valid.copy() if f"{it._path}/".startswith(prefix)]

    @classmethod
    def forget_all(cls) -> None:
        cls._valid.clear()
        for group in cls._groups.values():
            group.clear()


# A child never learns that its parent has closed a file.
os.register_at_fork(after_in_child=Claim.forget_all)
