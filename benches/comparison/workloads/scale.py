"""The group `scale`: the same workloads at one and at ten times the file size and file count."""

from launcher.processes import capture

from ..content import MIB, expect, read, write
from ..settings import Conditions
from ..systems import System
from .steps import create_files, remove_tree

FACTORS = (1, 10)


def labels(conditions: Conditions, factor: int) -> dict[str, str]:
    mib, count = conditions.scale_mib * factor, conditions.scale_files * factor
    return {
        "write": f"write {mib:,} MiB, fsync",
        "read": f"read {mib:,} MiB, cold",
        "create": f"create {count:,} files in one directory",
        "find": f"find -ls of {count:,} files, cold",
        "remove": f"rm -r of {count:,} files",
    }


def run(system: System) -> None:
    for factor in FACTORS:
        run_at(system, factor)


def run_at(system: System, factor: int) -> None:
    # With new mounts, neither size profits from the other's connections or caches.
    writer, reader = system.mount(), system.mount()
    label = labels(system.conditions, factor)
    size = system.conditions.scale_mib * factor * MIB
    count = system.conditions.scale_files * factor
    file, directory = f"file{factor}", f"directory{factor}"

    system.measure(label["write"], lambda: write(writer / file, size))
    system.measure(label["read"], lambda: read(reader / file, size))
    system.verify(reader / file, size)

    (writer / directory).mkdir()
    system.measure(label["create"], lambda: create_files(writer / directory, "f", count))
    listing = system.measure(
        label["find"], lambda: capture("find", reader / directory, "-ls")
    )
    expect("the number of lines that find printed", listing.count(b"\n"), count + 1)
    system.measure(label["remove"], lambda: remove_tree(writer / directory, writer))
