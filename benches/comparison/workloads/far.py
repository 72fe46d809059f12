"""The group `far`: small files, while the only metadata server is 20 ms or 100 ms away."""

import os
import stat
from pathlib import Path

from launcher.processes import capture

from ..content import expect, write
from ..systems import REGION_ROUND_TRIP_MS, Distributed, System
from .steps import parallel, sync_directory

DIRECTORIES = 8
FILES = 25
SIZE = 20000


def run(system: System) -> None:
    read_twice(system)
    # The null server has no chmod, and its mounts do not see each other's removals.
    if isinstance(system, Distributed):
        work_across_regions(system)


def read_twice(system: System) -> None:
    writer, reader = system.mount(), system.mount()

    def names_in(directory: int) -> list[str]:
        return [f"d{directory}/{directory * FILES + number}" for number in range(FILES)]

    def fill(directory: int) -> None:
        (writer / f"d{directory}").mkdir()
        names = names_in(directory)
        for name in names:
            write(writer / name, SIZE, sync=name == names[-1])

    def grep() -> bytes:
        return capture("sh", "-c", 'grep -rc a "$0"/d?', reader)

    parallel(DIRECTORIES, fill, range(DIRECTORIES))
    for state in ("cold", "warm"):
        system.pause()
        output = system.measure(f"far: grep -r of 200 files, {state}", grep)
        expect("the number of files that grep read", output.count(b"\n"), DIRECTORIES * FILES)

    names = [name for directory in range(DIRECTORIES) for name in names_in(directory)]
    parallel(32, lambda name: system.verify(reader / name, SIZE), names)


def work_across_regions(system: Distributed) -> None:
    """The writer is next to the metadata server, and the other mount is in another region."""
    for point in list(system.mounts):
        system.unmount(point)
    system.set_distance(REGION_ROUND_TRIP_MS)
    distant = system.mount()
    system.set_distance(0)
    writer = system.mount()

    def write_tree(top: str, count: int) -> list[str]:
        """Each row gets a new tree, so that it does not profit from the row before."""
        names = [f"{top}/d{number // FILES}/{number}" for number in range(count)]
        for name in names:
            (writer / name).parent.mkdir(parents=True, exist_ok=True)
            write(writer / name, SIZE, sync=name == names[-1])
        system.pause()
        return names

    def grep(top: str, count: int) -> None:
        output = capture("grep", "-rc", "a", distant / top)
        expect("the number of files that grep read", output.count(b"\n"), count)

    def change(command: str, tree: Path) -> None:
        capture(*command.split(), tree)
        sync_directory(tree.parent)

    searched = write_tree("searched", 100)
    system.measure("100 ms: grep -r of 100 files, cold", lambda: grep("searched", 100))
    changed = write_tree("changed", 100)
    system.measure(
        "100 ms: chmod -R of 100 files, cold", lambda: change("chmod -R 770", distant / "changed")
    )
    write_tree("removed", 100)
    system.measure("100 ms: rm -r of 100 files, cold", lambda: change("rm -r", distant / "removed"))
    write_tree("read", 50)
    grep("read", 50)
    system.measure(
        "100 ms: writer's rm -r of 50 files just read", lambda: change("rm -r", writer / "read")
    )

    parallel(32, lambda name: system.verify(distant / name, SIZE), searched)
    third = system.mount()
    modes = {stat.S_IMODE((third / name).stat().st_mode) for name in changed}
    expect("the set of modes after chmod", modes, {0o770})
    expect("what rm left", {"removed", "read"} & set(os.listdir(third)), set())
