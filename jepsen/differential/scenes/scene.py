"""What all scenes have in common: their programs, and the course of an episode."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from random import Random

from ..calls import WHOLE, Actor, Call, Round, Turn, call
from ..draw import Draw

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
    # Whether it also runs on the spare mount, if there is one.
    has_spare = False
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
