"""Keeps a generated volume between runs. Each run works on a copy, so rows may change it."""

import errno
import os
import shutil
from pathlib import Path


def save(source: Path, image: Path) -> None:
    """No node may be running in `source`. An interrupted call leaves no image."""
    partial = image.with_suffix(".partial")
    if partial.exists():
        shutil.rmtree(partial)
    copy(source, partial)
    partial.rename(image)


def copy(source: Path, target: Path) -> None:
    shutil.copytree(source, target, symlinks=True, copy_function=copy_file, dirs_exist_ok=True)


def copy_file(source: str, target: str) -> None:
    # RocksDB never changes a table, so copies can share it.
    if source.endswith(".sst"):
        try:
            os.link(source, target)
            return
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
    shutil.copy2(source, target)
