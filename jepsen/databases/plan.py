"""What a seed decides about the mounts and the faults. It has no I/O."""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from random import Random

FAULTS = ("crash", "idle-crash", "freeze", "evict", "leader", "quota")


@dataclass(frozen=True)
class Layout:
    """SQLite always runs on mounts `a` and `b`.

    On `a`, PostgreSQL is fenced whenever SQLite loses a write lock. On `c` it is alone, and its
    descriptors outlive the session.
    """

    postgres: str
    # A longer time leaves more unsynced writes in a mount when a fault hits it.
    flush_age: str | None

    @property
    def hosts(self) -> list[str]:
        return sorted({"a", "b", self.postgres})


@dataclass(frozen=True)
class Fault:
    kind: str
    # How long the clients work before it, in seconds.
    delay: float
    # The mounts that a crash, a freeze or an eviction hits.
    hosts: Sequence[str]
    # Whether a leader change kills the leader, instead of transferring the leadership.
    kills: bool
    # The free space that a quota leaves.
    free_kib: int

    def __str__(self) -> str:
        if self.kind == "leader":
            return "leader (killed)" if self.kills else "leader (transferred)"
        if self.kind == "quota":
            return f"quota ({self.free_kib} KiB free)"
        return f"{self.kind} of {' and '.join(self.hosts)}"


def layout_of(seed: int) -> Layout:
    """Any four consecutive seeds cover all layouts."""
    return Layout(postgres="ac"[seed // 2 % 2], flush_age="20s" if seed % 2 else None)


def rounds(seed: int, kinds: Sequence[str]) -> Iterator[list[Fault]]:
    """Each round has each kind once. In the first, every fault hits every database."""
    random, layout = Random(seed), layout_of(seed)
    for number in itertools.count():
        faults = []
        for kind in random.sample(kinds, len(kinds)):
            some = random.sample(layout.hosts, random.randint(1, len(layout.hosts)))
            hosts = sorted(some if number else {"a", layout.postgres})
            delay, kills = random.uniform(1, 3), random.random() < 0.67
            faults.append(Fault(kind, delay, hosts, kills, random.choice((0, 10, 40))))
        yield faults
