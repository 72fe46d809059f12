"""Walks over a tree of directories."""

from __future__ import annotations

import errno
import os
import warnings
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ._filesystem import HelioFileSystem
    from ._native import Volume

Info = dict[str, Any]

# The most symbolic links that Linux follows in one path.
LINKS_MAX = 40


def is_missing(error: OSError) -> bool:
    """Only these errors mean that nothing is there.

    fsspec's defaults take any error for that, so an outage would look like a missing checkpoint or
    a smaller dataset.
    """
    return error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)


class unless_missing:
    """Suppresses those errors. Raising the others again would put them into a reference cycle."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, OSError) and is_missing(error)


def resolve_links(client: Volume, path: str, follow_last: bool) -> str:
    """Like `os.path.realpath` inside a volume. What cannot be resolved stays as it is."""
    resolved, pending, links = "/", path.split("/")[::-1], 0
    while pending:
        parent, resolved = resolved, os.path.normpath(os.path.join(resolved, pending.pop()))
        if resolved == parent or links == LINKS_MAX or not (follow_last or any(pending)):
            continue
        with unless_missing():
            if client.lstat(resolved)["type"] == "link":
                target = client.read_link(resolved)
                resolved, links = "/" if target.startswith("/") else parent, links + 1
                pending += target.split("/")[::-1]
    return resolved


def check_depth(maxdepth: int | None) -> None:
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")


class Walk:
    """Yields each directory with its subdirectories and its other entries, like `os.walk`."""

    def __init__(
        self,
        fs: HelioFileSystem,
        topdown: bool,
        follow_links: bool,
        handle: Callable[[OSError], bool],
    ) -> None:
        self._fs = fs
        self._topdown = topdown
        self._follow_links = follow_links
        # Returns whether the walk goes on.
        self._handle = handle

    def levels(
        self, path: str, maxdepth: int | None, detail: bool, above: frozenset[int] = frozenset()
    ) -> Iterator[tuple[str, Any, Any]]:
        """`above` has the inodes of the directories that lead to `path`."""
        try:
            if self._follow_links:
                above |= {self._fs.info(path)["ino"]}
            directories, files = self._list(path, above)
        except OSError as error:
            if not self._handle(error):
                raise
            return
        level = (path, directories, files) if detail else (path, list(directories), list(files))
        if self._topdown:
            yield level
        if maxdepth != 1:
            # The caller may have removed some of the names.
            for name in level[1]:
                yield from self.levels(f"{path}/{name}", maxdepth and maxdepth - 1, detail, above)
        if not self._topdown:
            yield level

    def _list(self, path: str, above: frozenset[int]) -> tuple[dict[str, Info], dict[str, Info]]:
        directories, files = {}, {}
        for info in self._fs.ls(path, detail=True):
            if info["type"] == "link" and self._follow_links:
                info = self._follow(info, above)
            name = "" if info["name"] == path else os.path.basename(info["name"])
            if info["type"] != "directory":
                files[name] = info
            # A link has led above the start of the walk, which would now run in a circle.
            elif info["ino"] not in above:
                directories[name] = info
        return directories, files

    def _follow(self, link: Info, above: frozenset[int]) -> Info:
        with unless_missing():
            target: Info = self._fs.info(link["name"])
            return link if target["ino"] in above else target
        client, inner = self._fs._locate(link["name"])
        with unless_missing():
            if client.read_link(inner).startswith("/"):
                # It may lead back into the volume through a mount.
                message = "is not followed, because its absolute target is not in the volume"
                warnings.warn(f"helio://{link['name']} {message}", RuntimeWarning, stacklevel=2)
        return link
