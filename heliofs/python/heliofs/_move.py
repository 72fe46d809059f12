"""Moves a file or a tree where a rename cannot: between volumes, or into another quota."""

import errno
import os
import secrets
from collections.abc import Iterator
from typing import NamedTuple

from ._native import Volume, replace_prefix

PIECE_BYTES = 4 << 20


class Place(NamedTuple):
    client: Volume
    path: str

    def join(self, name: str) -> "Place":
        return Place(self.client, f"{self.path}/{name}")


def copy_file(source: Place, target: Place) -> None:
    """Replaces `target` atomically. Inside a volume, the copy shares the stored data."""
    if source.client is target.client:
        source.client.copy(source.path, target.path)
        return
    reader, writer = source.client.open(source.path), target.client.replace(target.path)
    # The caller gets any error.
    writer.settle()
    for offset in range(0, reader.size, PIECE_BYTES):
        writer.write(memoryview(reader.read(offset, min(PIECE_BYTES, reader.size - offset))))
    writer.commit(False)


def move(source: Place, target: Place, has_appends: bool) -> None:
    """The target appears all at once, and only then is the source removed."""
    if source.client is target.client:
        try:
            source.client.rename(source.path, target.path)
            return
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
    if source.path == "/":
        raise OSError(errno.EINVAL, "cannot move the root of a volume; use a pattern")
    if has_appends:
        message = "the move has to copy a file to which this process appends; close it first"
        raise OSError(errno.EBUSY, message, source.path)
    client = target.client
    parent = Place(client, os.path.dirname(target.path))
    staging = parent.join(hidden := replace_prefix + secrets.token_hex(16))
    client.create_dir_all(staging.path)
    try:
        # The copies get their permissions only after their content.
        client.chmod(staging.path, 0o700)
        copied = list(_copy(source, staging.join("copy"), hidden))
        client.rename(staging.join("copy").path, target.path)
    except Exception:
        # After Ctrl-C this is left out, because the cluster may be unreachable.
        client.remove_dir_all(staging.path)
        raise
    client.remove_dir(staging.path)
    for path, before in copied:
        _remove_unchanged(Place(source.client, path), before)


def _copy(source: Place, target: Place, staging: str) -> Iterator[tuple[str, dict[str, object]]]:
    """Yields the paths that were copied with their attributes, and a directory after its entries."""
    info = source.client.lstat(source.path)
    if info["type"] == "link":
        target.client.symlink(source.client.read_link(source.path), target.path)
    else:
        if info["type"] == "directory":
            target.client.create_dir(target.path)
            for name in dict(source.client.read_dir(source.path, True)):
                if name == staging:
                    raise OSError(errno.EINVAL, "cannot move a directory into itself", source.path)
                yield from _copy(source.join(name), target.join(name), staging)
        else:
            copy_file(source, target)
        source.client.copy_attributes(source.path, target.client, target.path)
    yield source.path, info


def _remove_unchanged(source: Place, before: dict[str, object]) -> None:
    if before["type"] == "directory":
        source.client.remove_dir(source.path)
        return
    now = source.client.lstat(source.path)
    if any(now[key] != before[key] for key in ("ino", "size", "mtime")):
        message = "the file changed while it was moved, so it stays beside its outdated copy"
        raise OSError(errno.EBUSY, message, source.path)
    source.client.remove_file(source.path)
