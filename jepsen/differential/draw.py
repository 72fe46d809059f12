"""Draws random calls on open files. It does no I/O."""

from random import Random

from .calls import PAGE, WHOLE, Call, call

MODES = ("644", "644", "600", "755", "400", "200", "000")


class Draw:
    def __init__(self, random: Random) -> None:
        self._random = random
        self._writes = 0

    def chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def tag(self) -> str:
        self._writes += 1
        return f"w{self._writes:05}"

    def offset(self) -> int:
        """Most faults are in the last page. Larger values get past the limits of inline data."""
        if self.chance(0.2):
            return max(0, PAGE * self._random.randrange(4) + self._random.randint(-1, 1))
        (limit,) = self._random.choices([200, PAGE, 4 * PAGE, 48 * PAGE], [6, 8, 5, 1])
        return self._random.randrange(limit)

    def length(self) -> int:
        return max(1, self.offset())

    def bulk(self) -> int:
        """A length that is too large to commit inline, so that its flush needs the bucket."""
        return self._random.randint(33 * PAGE, 48 * PAGE)

    def sometimes_sync(self, flags: str) -> str:
        return flags + self._random.choices(["", "|SYNC", "|DSYNC"], [18, 1, 1])[0]

    def gap(self) -> list[Call]:
        """The longest gaps outlast the attribute cache, the flush age and a lease."""
        (longest,) = self._random.choices([0, 0.002, 0.1, 1.5, 6], [70, 15, 12, 2, 1])
        seconds = round(self._random.uniform(longest / 3, longest), 4)
        return [call("idle", seconds)] if seconds else []

    def reading(self, name: str, is_mapped: bool) -> list[Call]:
        offset, length = self.offset(), self.length()
        choices = [
            [call("pread", name, 0, WHOLE)],
            [call("pread", name, offset, length)],
            [call("read", name, length), call("lseek", name, 0, "CUR")],
            [call("lseek", name, offset, "SET"), call("read", name, length)],
            [call("lseek", name, 0, "END")],
            [call("sendfile_from", name, self._random.choice([0, offset]), WHOLE)],
            [call("copy_sparsely", name)],
            self.mapped(name, is_mapped, call("load", name, 0, WHOLE)),
        ]
        return self._random.choice(choices)

    def writing(self, name: str, is_mapped: bool) -> list[Call]:
        offset, length = self.offset(), self.length()
        tag = "zeros" if self.chance(0.05) else self.tag()
        store, tell = call("store", name, offset, length, tag), call("lseek", name, 0, "CUR")
        sync = [call("msync", name)] if self.chance(0.2) else []
        choices = [
            [call("pwrite", name, offset, length, tag)],
            [call("pwrite", name, offset, length, tag), call("fsync", name)],
            [call("write", name, length, tag), tell],
            [call("rwf_append", name, length, tag), tell],
            [call("ftruncate", name, offset)],
            [call("ftruncate", name, offset // 8)],
            [call("sendfile_to", name, length, tag), tell],
            self.mapped(name, is_mapped, store, *sync),
        ]
        return self._random.choice(choices)

    def copy(self, source: str, target: str) -> Call:
        start = self._random.choice([0, self.offset()])
        return call("copy_file_range", source, start, target, self.offset(), 8 * self.length())

    @staticmethod
    def mapped(name: str, is_mapped: bool, *calls: Call) -> list[Call]:
        return list(calls) if is_mapped else [call("mmap", name), *calls, call("munmap", name)]
