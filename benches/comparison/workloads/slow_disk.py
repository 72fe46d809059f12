"""A journaled ext4 on a device whose writes take a millisecond, as those of cloud disks do.

It is a loop device on a file of the null server. A flush of that device costs nothing.
"""

from pathlib import Path

from launcher import mounts
from launcher.processes import capture

from ..settings import LOAD
from ..systems import System

WRITE_MS = 1
DISK_BYTES = 1 << 30


def mount(system: System, point: Path) -> None:
    """Mounts an empty disk at a new directory, until the trial ends."""
    backing = point.with_suffix(".backing")
    flags = ("--keep-data", "--write-ms", WRITE_MS)
    server = system.servers.start(backing.name, Path(LOAD).absolute(), "null", *flags)
    assert server.stdin
    backing.mkdir()
    server.stdin.write(bytes(backing) + b"\n")
    server.stdin.flush()
    mounts.wait_until_mounted(system.servers, backing)
    with open(backing / "image", "xb") as image:
        image.seek(DISK_BYTES - 1)
        image.write(b"\0")
    capture("mkfs.ext4", "-qF", "-E", "nodiscard,assume_storage_prezeroed=1", image.name)
    point.mkdir()
    capture("mount", "-o", "loop", image.name, point)
    (point / "lost+found").rmdir()
