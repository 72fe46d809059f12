"""The ways in which programs share files. Each scene draws rounds from a seed, without I/O."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from random import Random

from .calls import PAGE, WHOLE, Actor, Call, Round, Turn, call
from .draw import MODES, Draw

ROUNDS = 30


def cast(hosts: Sequence[str]) -> list[Actor]:
    """Each host has a reader and a writer, and the first one has a second writer."""
    return [Actor(host, number) for host in hosts for number in (0, 1)] + [Actor(hosts[0], 2)]


class Scene(ABC):
    # These files always exist.
    files: tuple[str, ...] = ("f",)
    initial_size = 3000
    # No version of the files has a zero within this length.
    filled = 0
    relies_on_close = False
    lock_kinds: tuple[str, ...] = ("flock", "posix", "ofd")

    def __init__(
        self, seed: str, hosts: Sequence[str], syncs_closes: bool = False, defers: bool = False
    ) -> None:
        self.random = Random(seed)
        self.draw = Draw(self.random)
        self.syncs_closes = syncs_closes
        self.defers = defers
        self.readers = [it for it in cast(hosts) if it.is_reader]
        self.writers = [it for it in cast(hosts) if not it.is_reader]
        self.kind = self.random.choice(self.lock_kinds)
        # These programs keep their mappings across turns.
        self.mappers = [it for it in self.writers if self.draw.chance(0.4)]
        # Readers provoke races, but they also refresh caches, so some episodes have none.
        self.reader_share = self.random.choice([0, 0.2, 0.8])

    def episode(self, is_over: Callable[[], bool] = lambda: False) -> Iterator[Round]:
        """Creates the files in a new directory, uses them, and reads them on every host."""
        yield [Turn(self.random.choice(self.writers), self.create())]
        yield [Turn(it, self.attach(it)) for it in self.writers]
        if self.reader_share:
            opens = [call("open", it, it, "RDONLY") for it in self.files]
            yield [Turn(it, opens) for it in self.readers]
        for _ in range(ROUNDS):
            if is_over():
                break
            yield [it for turn in self.round() for it in (turn, *self._onlooker(turn))]
        reads = [it for file in self.files for it in opened(file, call("read", "new", WHOLE))]
        yield [Turn(it, reads) for it in self.readers]

    def create(self) -> list[Call]:
        calls = [call("mkdir", "")]
        sync = [call("fsync", "new")] if self.defers else []
        for file in self.files:
            write = call("write", "new", self.initial_size, self.draw.tag())
            calls += opened(file, write, *sync, flags="WRONLY|CREAT|EXCL")
        return calls

    def attach(self, actor: Actor) -> list[Call]:
        calls = [call("open", it, it, "RDWR") for it in self.files]
        return calls + [call("mmap", it) for it in self.files if actor in self.mappers]

    @abstractmethod
    def round(self) -> Round: ...

    def _onlooker(self, turn: Turn) -> list[Turn]:
        if not self.draw.chance(self.reader_share):
            return []
        look, length = ("count_zeros", self.filled) if self.filled else ("peek", WHOLE)
        calls = []
        for file in self.random.choices(self.files, k=8):
            calls.append(call("idle", round(self.random.uniform(0, 0.002), 4)))
            calls += self.random.choice(
                [
                    [call(look, file, length)],
                    [call(look, file, 50)],
                    [call("peek_size", file)],
                    opened(file, call(look, "new", length)),
                ]
            )
        reader = self.random.choice([Actor(turn.actor.host, 0), self.random.choice(self.readers)])
        return [Turn(reader, calls, overlaps=True)]


def opened(path: str, *calls: Call, flags: str = "RDONLY") -> list[Call]:
    return [call("open", "new", path, flags), *calls, call("close", "new")]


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
        flags = self.random.choice(["WRONLY|APPEND", "RDWR|APPEND"])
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


class Reopen(Scene):
    """Each program opens a file after the previous one has closed it. Nobody locks."""

    files: tuple[str, ...] = ("f", "g")
    directories: tuple[str, ...] = (".",)
    relies_on_close = True
    flags = ("RDONLY", "RDWR", "RDWR", "RDWR", "RDWR|APPEND", "WRONLY|APPEND", "RDWR|TRUNC")

    def attach(self, actor: Actor) -> list[Call]:
        # A file that another host has open is not delegated, so `g` stays closed.
        return [call("open", "f", "f", "RDWR")]

    def round(self) -> Round:
        actors = self.random.choices(self.writers, k=3)
        return [Turn(it, self.draw.gap() + self.work()) for it in actors]

    def work(self) -> list[Call]:
        file, other = self.random.sample(self.files, 2)
        if self.draw.chance(0.1):
            source = call("open", "source", other, "RDONLY")
            copy = self.session(file, "WRONLY", [self.draw.copy("source", "new")])
            return [source, *copy, call("close", "source")]
        if self.draw.chance(0.1):
            # The open revalidates the file, and so the older descriptor too.
            old = self.draw.reading("f", is_mapped=False)
            return [call("chmod", "f", "644"), *self.session("f", "RDONLY", old)]
        if self.draw.chance(0.15):
            return [call("chmod", file, self.random.choice(MODES)), *self.commit()]
        return self.visit(file, self.random.choice(self.flags))

    def visit(self, path: str, flags: str) -> list[Call]:
        calls = []
        for _ in range(self.random.randint(1, 3)):
            reads = "RDONLY" in flags or ("RDWR" in flags and self.draw.chance(0.5))
            calls += (self.draw.reading if reads else self.draw.writing)("new", False)
        if self.draw.chance(0.1):
            calls.append(call("fstat", "new"))
        if self.draw.chance(0.1):
            # The mapping outlives the descriptor.
            store = call("store", "new", self.draw.offset(), self.draw.length(), self.draw.tag())
            calls += [call("mmap", "new"), store]
            return [*self.session(path, flags, calls), call("munmap", "new")]
        return self.session(path, flags, calls)

    def session(self, path: str, flags: str, calls: list[Call]) -> list[Call]:
        sync = [call("fsync", "new")] if self.syncs_closes else []
        return opened(path, *calls, *sync, flags=flags)

    def commit(self) -> list[Call]:
        """Each directory reports only its own losses."""
        directories = self.directories if self.syncs_closes else ()
        return [it for path in directories for it in opened(path, call("fsync", "new"))]


class Names(Reopen):
    """Files and their directories are replaced, moved, linked and removed between the opens."""

    files = ("f",)
    directories = (".", "d", "e", "e/d")
    paths = ("x", "y", "d/x", "e/x", "e/d/x")

    def work(self) -> list[Call]:
        path, other = self.random.sample(self.paths, 2)
        directories = self.random.sample(self.directories[1:], 2)
        if self.draw.chance(0.5):
            flags = self.random.choice(self.flags) + self.random.choice(["", "|CREAT"])
            return self.visit(self.random.choice([path, path, "f"]), flags)
        write = call("write", "new", self.draw.length(), self.draw.tag())
        save = self.session("part", "WRONLY|CREAT|EXCL", [write])
        choices = [
            [*save, call("path", "rename", "part", "f")],
            [*save, call("path", "rename", "part", self.random.choice("fxy"))],
            [call("path", "rename", path, other)],
            [call("path", "rename", *directories)],
            [call("path", "link", self.random.choice([path, "f"]), other)],
            [call("path", "unlink", path), *self.commit(), call("path", "rmdir", directories[0])],
            [call("mkdir", directories[0]), *self.commit(), call("mkdir", directories[1])],
        ]
        return self.random.choice(choices) + self.commit()


class Outputs(Reopen):
    """Each program fills a new directory, which nobody else uses until the next stage reads it.

    Meanwhile a mount that defers has closed, unflushed data for a fault to find.
    """

    files = ("f",)

    def round(self) -> Round:
        writes: Round = []
        reads: Round = []
        for actor in self.writers:
            directory = self.draw.tag()
            paths = [f"{directory}/{it}" for it in self.random.choices("xyz", k=5)]
            calls = [call("mkdir", directory)]
            for path in paths:
                flags = self.random.choice(["RDWR", "WRONLY|APPEND", "RDWR|TRUNC"])
                calls += self.visit(path, f"{flags}|CREAT")
            # Most of the flush age.
            writes.append(Turn(actor, [*calls, call("idle", 0.7)], overlaps=bool(writes)))
            looks = [it for path in paths for it in opened(path, call("read", "new", WHOLE))]
            reads.append(Turn(self.random.choice(self.writers), looks))
        return writes + reads

    def _onlooker(self, turn: Turn) -> list[Turn]:
        return []


SCENES: dict[str, type[Scene]] = {
    "locks": Locks,
    "log": Log,
    "counter": Counter,
    "ranges": Ranges,
    "reopen": Reopen,
    "names": Names,
    "outputs": Outputs,
}
