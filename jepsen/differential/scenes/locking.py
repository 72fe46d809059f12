"""Scenes whose programs lock the files that they share, and keep them open."""

from abc import abstractmethod
from collections.abc import Sequence

from ..calls import PAGE, WHOLE, Actor, Call, Round, Turn, call
from ..draw import MODES
from .scene import Scene, opened


class WholeFileLocks(Scene):
    """One program locks the files. Another one is rejected, waits, or comes afterwards."""

    @abstractmethod
    def work(self, actor: Actor, files: Sequence[str], mode: str) -> list[Call]: ...

    def round(self) -> Round:
        first, second = self.random.sample(self.writers, 2)
        files = sorted(self.random.sample(self.files, self.random.randint(1, len(self.files))))
        mode, then = self.random.choices(["write", "read"], [4, 1], k=2)
        unlock = [call("unlock", it, self.kind) for it in files]
        begin = [call("lock", it, self.kind, mode) for it in files] + self.work(first, files, mode)
        turns = [Turn(first, self.draw.gap() + begin + self.draw.gap())]
        if self.draw.chance(0.5):
            turns.append(Turn(second, [call("lock", files[0], self.kind, "try-write")]))
        turns.append(Turn(first, self.draw.gap() + self.work(first, files, mode) + unlock))
        waits = self.draw.chance(0.5)
        lock = [call("lock", it, self.kind, then if waits else f"try-{then}") for it in files]
        return [*turns, Turn(second, lock + self.work(second, files, then) + unlock, waits)]


class Locks(WholeFileLocks):
    """Any call, through descriptors that stay open."""

    files = ("f", "g")

    def attach(self, actor: Actor) -> list[Call]:
        flags = self.draw.sometimes_sync(self.random.choice(["WRONLY|APPEND", "RDWR|APPEND"]))
        return super().attach(actor) + [call("open", f"{it}+", it, flags) for it in self.files]

    def work(self, actor: Actor, files: Sequence[str], mode: str) -> list[Call]:
        draw, calls = self.draw, []
        for file in self.random.choices(files, k=self.random.randrange(4)):
            if mode == "read" or draw.chance(0.4):
                calls += draw.reading(file, actor in self.mappers)
            elif draw.chance(0.2):
                calls.append(call("write", f"{file}+", draw.length(), draw.tag()))
                calls.append(call("lseek", f"{file}+", 0, "CUR"))
            elif len(files) == 2 and draw.chance(0.25):
                calls.append(draw.copy(*self.random.sample(files, 2)))
            elif draw.chance(0.1):
                calls.append(call("fchmod", file, self.random.choice(MODES)))
            else:
                calls += draw.writing(file, actor in self.mappers)
        if draw.chance(0.05):
            calls.append(call("fstat", files[0]))
        # Closing any descriptor of a file would release a POSIX lock.
        if self.kind != "posix" and draw.chance(0.1):
            calls += opened(files[0], flags="RDWR")
        return calls


class Log(WholeFileLocks):
    """Appends only, so that a zero is wrong even for an unsynchronized reader."""

    filled = WHOLE

    def attach(self, actor: Actor) -> list[Call]:
        return [call("open", "f", "f", "RDWR|APPEND"), call("open", "tail", "f", "RDONLY")]

    def work(self, actor: Actor, files: Sequence[str], mode: str) -> list[Call]:
        calls = []
        if mode == "write":
            calls.append(call("write", "f", self.random.randint(1, 700), self.draw.tag()))
        return calls + self.random.choice([[], [call("read", "tail", WHOLE)]])


class Counter(WholeFileLocks):
    """A counter in a shared mapping, without msync."""

    def work(self, actor: Actor, files: Sequence[str], mode: str) -> list[Call]:
        access = call("increment", "f") if mode == "write" else call("load", "f", 0, 8)
        return self.draw.mapped("f", actor in self.mappers, access)


class Ranges(Scene):
    """Programs have several records of one file locked at the same time, like a database."""

    lock_kinds = ("posix", "ofd")
    initial_size = filled = 3 * PAGE + 500
    # Two records of a page each, five that share pages, and the end of the file.
    records = (
        (0, PAGE),
        (PAGE, PAGE),
        *((2 * PAGE + 900 * it, 900) for it in range(5)),
        (filled, WHOLE),
    )

    def attach(self, actor: Actor) -> list[Call]:
        # Like SQLite's, this lock lasts and says nothing about the other bytes.
        lasting = [call("lock", "f", self.kind, "read", self._own_byte(actor), 1)]
        return super().attach(actor) + (lasting if self.draw.chance(0.7) else [])

    def round(self) -> Round:
        first, second, third = self.random.sample(self.writers, 3)
        records = self.random.sample(self.records, 4)
        begins, ends = [], []
        for actor, own in ((first, records[:2]), (second, records[2:])):
            begin, end = self.draw.gap(), self.draw.gap()
            for record in own:
                begin += [call("lock", "f", self.kind, "write", *record), *self._use(actor, record)]
                end += [*self._use(actor, record), call("unlock", "f", self.kind, *record)]
            begins.append(Turn(actor, begin, overlaps=actor == second))
            ends.append(Turn(actor, end, overlaps=actor == second))
        wanted = self.random.choice(records)
        rejected = [call("lock", "f", self.kind, "try-read", *wanted)]
        rejected.append(call("is_locked", "f", self._own_byte(first)))
        waiting = [call("lock", "f", self.kind, "write", *wanted), *self._use(third, wanted)]
        waiting.append(call("unlock", "f", self.kind, *wanted))
        return [*begins, Turn(third, rejected), *ends, Turn(third, waiting, overlaps=True)]

    def _own_byte(self, actor: Actor) -> int:
        return (1 << 30) + self.writers.index(actor)

    def _use(self, actor: Actor, record: tuple[int, int]) -> list[Call]:
        (start, length), tag, is_mapped = record, self.draw.tag(), actor in self.mappers
        skip = self.random.randrange(min(length, PAGE))
        count = self.random.randint(1, min(length, PAGE) - skip)
        reads = [[], [call("pread", "f", *record)], [call("sendfile_from", "f", *record)]]
        writes = [[], [call("pwrite", "f", start + skip, count, tag)]]
        if length == WHOLE:
            writes += [
                [call("ftruncate", "f", start + skip)],
                [call("rwf_append", "f", count, tag)],
            ]
        else:
            reads.append(self.draw.mapped("f", is_mapped, call("load", "f", *record)))
        # The kernel writes whole pages, so a store needs the lock of its whole page.
        if length == PAGE:
            store = call("store", "f", start + skip, count, tag)
            writes.append(self.draw.mapped("f", is_mapped, store))
        return self.random.choice(reads) + self.random.choice(writes)
