"""The calls that programs make, and their results."""

from dataclasses import dataclass

PAGE = 4096
# Reads of a whole file and mappings have this length.
WHOLE = 1 << 20
# No other scene has files on this mount, so one scene can kill it at any time.
SPARE = "d"
WRITES = {"write", "pwrite", "rwf_append", "sendfile_to", "copy_file_range"}
# These end a process that the call `spawn` has started.
ENDINGS = ("exit", "kill")


@dataclass(frozen=True)
class Error:
    name: str


Value = int | str | bytes | Error | None
# EFAULT stands for SIGBUS.
LOSSES = {Error("EIO"), Error("EFAULT")}


@dataclass(frozen=True)
class Call:
    """The name and the arguments of a method of `Files`, or a step that `Process` takes."""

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
    for a lock that the other one releases, or be independent of it. After a turn that
    `kills_mount`, the program's whole mount is killed and mounted again.
    """

    actor: Actor
    calls: list[Call]
    overlaps: bool = False
    kills_mount: bool = False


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
    # The call failed in an outage, and the program has ignored that or made the call again.
    went_on: bool = False

    @property
    def stops(self) -> bool:
        return self.got != self.expected and not self.went_on


@dataclass
class Fault:
    kind: str
    target: str
    began: float
    ended: float = float("inf")
    # In an outage, the seconds for which the mounts wait for the bucket.
    io_timeout: float = 0
