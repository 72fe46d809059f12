"""Writes, reads and verifies files whose content follows from their names.

Each MiB of a file is a slice of one buffer of random bytes. That costs no CPU time while a workload
runs, and it cannot be compressed. The slice depends on the file and the offset, so that data from
the wrong place fails the verification.
"""

import mmap
import os
import zlib
from pathlib import Path

from launcher.processes import Failure

MIB = 1 << 20
NOISE = os.urandom(9 * MIB)

# Slices start at a cache line, because unaligned copies are slower.
ALIGNMENT = 64
STARTS = (len(NOISE) - MIB) // ALIGNMENT
# An odd number, so that the slices of one file repeat only after all of the starts.
STRIDE = 20_011


def start_of(path: Path, offset: int) -> int:
    """Where in NOISE the byte at `offset` comes from. All mounts agree on the file's name."""
    number = zlib.crc32(path.name.encode()) + offset // MIB * STRIDE
    return number % STARTS * ALIGNMENT + offset % MIB


def piece(path: Path, offset: int, length: int) -> memoryview:
    """The content of a range that does not cross a multiple of 1 MiB."""
    start = start_of(path, offset)
    return memoryview(NOISE)[start : start + length]


def write(path: Path, size: int, step: int = MIB, sync: bool = True) -> None:
    with open(path, "wb", buffering=0) as file:
        for offset in range(0, size, MIB):
            block = piece(path, offset, min(MIB, size - offset))
            # The file is unbuffered, so each item is one system call.
            file.writelines(block[at : at + step] for at in range(0, len(block), step))
        if sync:
            os.fsync(file.fileno())


def read(path: Path, size: int) -> None:
    """Reads a whole file and checks only its size, which is cheap enough to be timed."""
    # The buffer of a large bytearray may start 16 bytes into a page. Some AMD processors copy to
    # such an address five times slower. Small ones come from the heap, and cost no system call.
    buffer = mmap.mmap(-1, MIB, flags=mmap.MAP_PRIVATE) if size >= MIB else bytearray(size)
    with open(path, "rb", buffering=0) as file:
        expect(f"the size of {path}", sum(iter(lambda: file.readinto(buffer), 0)), size)


def verify(path: Path, size: int) -> None:
    with open(path, "rb") as file:
        for offset in range(0, size, MIB):
            length = min(MIB, size - offset)
            verify_piece(path, offset, length, file.read(length))
        expect(f"the data after the end of {path}", file.read(1), b"")


def verify_piece(path: Path, offset: int, length: int, data: bytes) -> None:
    if len(data) != length or not NOISE.startswith(data, start_of(path, offset)):
        raise Failure(f"{path} returned wrong data for the {length} bytes at offset {offset}")


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Failure(f"{what} is {found!r:.200}, but should be {expected!r:.200}")
