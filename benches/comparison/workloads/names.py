"""The group `names`: creating and removing empty files, and small synced appends."""

import os
from pathlib import Path

from ..content import expect, piece
from ..systems import System
from .steps import create_files, parallel, remove_tree

APPENDS = 100
RECORD = 500


def run(system: System) -> None:
    first, second = system.mount(), system.mount()

    def create_and_remove(directory: Path, where: str) -> None:
        directory.mkdir()
        system.measure(f"create 4,000 in {where}", lambda: create_files(directory, "f", 4000))
        system.measure(f"rm -r of {where}", lambda: remove_tree(directory, first))

    def create_shared(thread: int) -> None:
        create_files((first, second)[thread % 2] / "shared", f"{thread}-", 1000)

    for name in ("own", "shared", "limited"):
        (first / name).mkdir()
    create_and_remove(first / "own/job", "a new directory")
    system.measure(
        "create 4,000 in one directory, 2 mounts", lambda: parallel(4, create_shared, range(4))
    )
    system.measure("100 appends of 500 B with fsync", lambda: append(first / "own/journal"))
    system.set_quota(first, "limited")
    system.pause()
    create_and_remove(first / "limited/job", "a directory with a quota")

    system.verify(second / "own/journal", APPENDS * RECORD)
    for name, count in (("own", 1), ("shared", 4000), ("limited", 0)):
        expect(f"the number of files in {second / name}", len(os.listdir(second / name)), count)


def append(path: Path) -> None:
    with open(path, "ab", buffering=0) as file:
        for number in range(APPENDS):
            file.write(piece(path, number * RECORD, RECORD))
            os.fsync(file.fileno())
