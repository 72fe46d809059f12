"""What commands returned, and what clients saw afterwards."""

from collections.abc import Mapping
from dataclasses import dataclass, field

# The version of each file, `damaged` if its bytes are those of no version, or UNREADABLE.
Tree = Mapping[str, str]
UNREADABLE = "unreadable"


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
class Visit:
    """One running cluster. `tree` is None if the volume cannot be mounted or listed."""

    tree: Tree | None
    writable: bool = False
    healthy: bool = False
    fenced: bool = False
    accepted_tokens: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Observation:
    visits: Mapping[str, Visit]
    # The moments that the backup offers, with None for one that cannot be mounted.
    moments: Mapping[str, Tree | None] = field(default_factory=dict)
    # Whether the backup has caught up with the only writer.
    backed_up: bool = True
    # The volumes of `Model.mutual` whose new data did not reach their running mirror.
    unreplicated: tuple[str, ...] = ()

    @property
    def writers(self) -> list[str]:
        return [name for name, visit in self.visits.items() if visit.writable]
