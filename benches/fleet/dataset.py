"""Generates the dump of a large volume, and knows the content of each of its files.

Every file is a slice of one stored object. A directory's lines come from a template in which only
the directory's number is replaced, so that generating them costs little more than copying them.
"""

import json
import random
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from .clients import Client

SEED_FILE = Path("seed")
# The same in every run, because a volume may be kept.
SEED_DATA = random.Random(0).randbytes(1 << 20)
FILE_BYTES = 16384
FILES_PER_DIRECTORY = 500
FIRST_COOKIE = 3
LINES_PER_FILE = 3
PROGRESS_LINES = 3_000_000
# Directory N is the inode N000, and its files are N001 and so on.
FILE_NUMBERS = range(1, FILES_PER_DIRECTORY + 1)

Record = dict[str, Any]


def line(kind: str, record: Record, /, **changes: object) -> bytes:
    """A string in angle brackets becomes a bare number, in which @ and # are placeholders."""
    text = json.dumps({kind: record | changes}, separators=(",", ":"))
    return text.replace('"<', "").replace('>"', "").encode() + b"\n"


def directory_name(number: int) -> str:
    return f"d{number:06}"


def file_name(number: int) -> str:
    return f"{zlib.crc32(b'%d' % number):08x}-{number:03}.jpg"


class Dataset:
    """Clients read the directories in /data. A twentieth of all are in /old, to be removed."""

    def __init__(self, files: int) -> None:
        self.directories = range(1, 1 + max(2, files // FILES_PER_DIRECTORY))
        self.files = len(self.directories) * FILES_PER_DIRECTORY
        old = max(1, len(self.directories) // 20)
        self.data, self.old = self.directories[:-old], self.directories[-old:]

    def read_one(self, client: Client, choice: random.Random, among: range | None = None) -> None:
        directory, file = choice.choice(among or self.data), choice.choice(FILE_NUMBERS)
        start = file * 1000 + directory % 1000
        wanted = SEED_DATA[start : start + FILE_BYTES]
        client.verify(f"data/{directory_name(directory)}/{file_name(file)}", wanted)

    def write_dump(self, seed: Path, out: IO[bytes]) -> None:
        """`seed` is the dump of a volume that has only the seed file."""
        *records, end = map(json.loads, seed.read_text().splitlines())
        lines, crc32, began = 0, 0, time.monotonic()
        for part, count in self.parts(records):
            out.write(part)
            lines, crc32 = lines + count, zlib.crc32(part, crc32)
            if lines % PROGRESS_LINES < count:
                share = lines / LINES_PER_FILE / self.files
                print(f"    {share:.0%} after {time.monotonic() - began:.0f} s", flush=True)
        out.write(line("end", end["end"], lines=lines, crc32=crc32))

    def parts(self, records: list[Record]) -> Iterator[tuple[bytes, int]]:
        """Pieces of the dump, each with its number of lines."""
        (root, file), (extent,), (segment,), (counters,) = (
            [it[kind] for it in records if kind in it]
            for kind in ("inode", "extent", "segment", "counters")
        )
        counters["next_ino"] = self.directories.stop * 1000
        counters["used_inodes"] += 2 + len(self.directories) + self.files
        counters["used_bytes"] += self.files * FILE_BYTES
        segment["live_bytes"] += self.files * FILE_BYTES
        tops = list(self.tops(root, first_ino=file["ino"] + 1))
        for record in records:
            yield json.dumps(record).encode() + b"\n", 1
        yield b"".join(tops), len(tops)
        # One kind of record follows the other, as in a real dump.
        for lines in templates(file, extent):
            pieces = b"".join(lines).split(b"@")
            for number in self.directories:
                part = (b"%d" % number).join(pieces)
                yield part.replace(b"#", b"%03d" % (number % 1000)), len(lines)

    def tops(self, root: Record, first_ino: int) -> Iterator[bytes]:
        """The lines of all directories. This adds /data and /old to `root`."""
        empty = root | {"nlink": 2, "size": 0, "next_cookie": FIRST_COOKIE}
        full = empty | {
            "size": sum(len(file_name(it)) for it in FILE_NUMBERS),
            "next_cookie": FIRST_COOKIE + FILES_PER_DIRECTORY,
        }
        for ino, (name, numbers) in enumerate([("data", self.data), ("old", self.old)], first_ino):
            top = empty | {"ino": ino}
            for number in numbers:
                yield from link(top, directory_name(number), full | {"ino": number * 1000})
            yield from link(root, name, top)


def link(parent: Record, name: str, directory: Record) -> Iterator[bytes]:
    entry = {"parent": parent["ino"], "name": name, "cookie": parent["next_cookie"]}
    parent["next_cookie"] += 1
    parent["nlink"] += 1
    parent["size"] += len(name)
    yield line("entry", entry, ino=directory["ino"], kind=directory["kind"])
    yield line("inode", directory, parent=parent["ino"])


def templates(file: Record, extent: Record) -> list[list[bytes]]:
    """The lines of a directory's files. @ is its number, and # the last three digits of that."""
    inodes, entries, extents = [], [], []
    choice = random.Random(0)
    for cookie, number in enumerate(FILE_NUMBERS, FIRST_COOKIE):
        ino = f"<@{number:03}>"
        place = {"ino": ino, "parent": "<@000>", "kind": file["kind"]}
        # Equal times would compress better than those of real files.
        born, written = sorted(file["btime"] - choice.randrange(10**9) for _ in range(2))
        times = {"atime": born, "btime": born, "mtime": written, "ctime": written}
        inodes.append(line("inode", file | place | times, size=FILE_BYTES, allocated=FILE_BYTES))
        entries.append(line("entry", place, name=file_name(number), cookie=cookie))
        start = f"<{number}#>"
        extents.append(line("extent", extent, ino=ino, length=FILE_BYTES, frame_offset=start))
    return [inodes, entries, extents]
