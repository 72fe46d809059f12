"""Steps that several groups share."""

import os
import shutil
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
R = TypeVar("R")


def parallel(threads: int, work: Callable[[T], R], items: Iterable[T]) -> list[R]:
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(work, items))


def sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def create_files(directory: Path, prefix: str, count: int) -> None:
    for number in range(count):
        os.close(os.open(f"{directory}/{prefix}{number}", os.O_CREAT | os.O_WRONLY))
    # Deferred operations count only once they are committed.
    sync_directory(directory)


def remove_tree(directory: Path, mount: Path) -> None:
    shutil.rmtree(directory)
    sync_directory(mount)
