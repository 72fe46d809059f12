"""The group `large`: sequential and random access to a file of 1 GiB."""

import mmap
import os
import random
from pathlib import Path

from ..content import MIB, read, write
from ..systems import System
from .steps import parallel

SIZE = 1024 * MIB
LOG_SIZE = 128 * MIB
TENSOR = 8 * MIB


def run(system: System) -> None:
    writer, reader = system.mount(), system.mount()
    system.measure("write 1 GiB, fsync", lambda: write(writer / "big", SIZE))
    system.measure("write 128 MiB in 4 KiB calls", lambda: write(writer / "log", LOG_SIZE, 4096))

    big = reader / "big"
    system.measure("read 1 GiB, cold", lambda: read(big, SIZE))
    system.verify(big, SIZE)
    # A client may skip its disk cache while the disk is busy, so one pass does not always fill it.
    for _ in range(2):
        drop_pages(big)
        read(big, SIZE)
    drop_pages(big)
    system.measure("read 1 GiB, disk cache", lambda: read(big, SIZE))
    system.verify(big, SIZE)
    drop_pages(big)
    read_scattered(system, "20,000 random 4 KiB, disk cache", big, 20000, 4096, threads=1)

    mapped = system.mount() / "big"
    system.measure("mmap 64 shuffled 8 MiB tensors, cold", lambda: load_tensors(mapped))
    with open(mapped, "rb") as file:
        for offset in range(0, SIZE // 2, MIB):
            system.verify_piece(mapped, offset, MIB, file.read(MIB))

    cold = system.mount() / "big"
    read_scattered(system, "256 random 1 MiB, 8 threads, cold", cold, 256, MIB, threads=8)
    system.verify(reader / "log", LOG_SIZE)


def drop_pages(path: Path) -> None:
    # A virtual machine may return free memory to its host within seconds, and is then slow to use
    # it again. The time until the next read must not depend on what a system has left to write.
    os.sync()
    with open(path, "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def load_tensors(path: Path) -> None:
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        for offset in random.Random(1).sample(range(0, SIZE // 2, TENSOR), 64):
            mapped.seek(offset)
            mapped.read(TENSOR)


def read_scattered(
    system: System, label: str, path: Path, count: int, length: int, threads: int
) -> None:
    offsets = random.Random(2).sample(range(0, SIZE, length), count)

    def read_all() -> list[bytes]:
        with open(path, "rb") as file:
            return parallel(threads, lambda at: os.pread(file.fileno(), length, at), offsets)

    for offset, data in zip(offsets, system.measure(label, read_all)):
        system.verify_piece(path, offset, length, data)
