"""The calls that programs make, and their results."""

from dataclasses import dataclass

PAGE = 4096
# Reads of a whole file and mappings have this length.
WHOLE = 1 << 20


@dataclass(frozen=True)
class Error:
    name: str


Value = int | str | bytes | Error | None


@dataclass(frozen=True)
class Call:
    """The name and the arguments of a method of `Files`."""

    name: str
    arguments: tuple[int | float | str, ...]

    def __str__(self) -> str:
        return f"{self.name}({', '.join(map(str, self.arguments))})"


def call(name: str, *arguments: float | str) -> Call:
    return Call(name, arguments)


@dataclass(frozen=True)
class Actor:
    """A program, which runs on the mount `host`. Number 0 is the unsynchronized reader."""

    host: str
    number: int

    @property
    def is_reader(self) -> bool:
        return self.number == 0

    def __str__(self) -> str:
        return f"{self.host}{'-reader' if self.is_reader else self.number}"


@dataclass(frozen=True)
class Turn:
    """Calls that one program makes in a row.

    A turn that `overlaps` starts together with the one before it. It must either begin by waiting
    for a lock that the other one releases, or be independent of it.
    """

    actor: Actor
    calls: list[Call]
    overlaps: bool = False


# At the end of a round, every write has been flushed, or its file has been closed.
Round = list[Turn]


@dataclass(frozen=True)
class Event:
    """A call on a mount. The times are those of the monotonic clock."""

    actor: Actor
    call: Call
    expected: Value
    got: Value
    began: float
    ended: float


@dataclass
class Fault:
    kind: str
    target: str
    began: float
    ended: float = float("inf")
