"""What commands returned, and what clients saw afterwards."""

from collections.abc import Mapping
from dataclasses import dataclass, field

# The version of each file, DAMAGED if it has other bytes than that version, or UNREADABLE.
Tree = Mapping[str, str]
DAMAGED = "damaged"
UNREADABLE = "unreadable"


def is_readable(tree: Tree | None) -> bool:
    return tree is not None and UNREADABLE not in tree.values()


def show_tree(tree: Tree) -> str:
    """The line that the lab prints for these files."""
    return "files:" + "".join(f" {name}={tree[name]}" for name in sorted(tree))


def parse_tree(output: str) -> Tree | None:
    for line in output.splitlines():
        if line.startswith("files:"):
            return dict(entry.split("=") for entry in line.split()[1:])
    return None


@dataclass(frozen=True)
class Outcome:
    ok: bool
    output: str = ""

    @property
    def reason(self) -> str:
        return self.output.rpartition("error: ")[2].partition("\n")[0]


@dataclass(frozen=True)
class Replication:
    """What `mirror status` says."""

    # In seconds, or None if the mirror says that it does not know.
    lag: float | None = None
    # The site that it follows, if the address is that of a site.
    source: str | None = None
    # Whether it claims that its records differ from the source's.
    diverged: bool = False


@dataclass(frozen=True)
class Visit:
    """One running cluster. `tree` is None if the volume cannot be mounted or listed."""

    tree: Tree | None
    writable: bool = False
    # Whether the file that it has acknowledged has the present time.
    timely: bool = True
    healthy: bool = False
    fenced: bool = False
    accepted_tokens: frozenset[str] = frozenset()
    # Whether a leader responded to `status`.
    responds: bool = True
    # Whether each node has applied what the leader has.
    level: bool = True
    # Whether it has reached the position that the running owner had before the visit.
    caught_up: bool = True
    # Whether its replica bucket has all objects of that position too. None if it was not asked.
    complete: bool | None = None
    replication: Replication | None = None
    bucket: str | None = None
    # The commands that `status` suggests.
    suggestions: tuple[str, ...] = ()
    # A moment before all of the above was read, in seconds on the clock of `Observation.ended`.
    began: float = 0


@dataclass(frozen=True)
class Observation:
    visits: Mapping[str, Visit]
    # The moments that the backup offers, with None for one that cannot be mounted.
    moments: Mapping[str, Tree | None] = field(default_factory=dict)
    # What the buckets of `Model.kept` show of their moment, without any cluster.
    kept: Mapping[str, Tree | None] = field(default_factory=dict)
    # Whether the backup has caught up with the only writer.
    backed_up: bool = True
    # The volumes of `Model.mutual` whose new data did not reach their running mirror.
    unreplicated: tuple[str, ...] = ()
    # What the sites show to a new mount that has the disk cache of earlier ones.
    cached: Mapping[str, Tree | None] = field(default_factory=dict)
    # The mounts of `Model.clients` that have a running cluster.
    clients: Mapping[str, Visit] = field(default_factory=dict)
    ended: float = 0

    @property
    def writers(self) -> list[str]:
        return [name for name, visit in self.visits.items() if visit.writable]
