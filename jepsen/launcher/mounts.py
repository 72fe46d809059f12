"""Mounts and unmounts volumes. A mount's process and log have the name of its mount point."""

import subprocess
from collections.abc import Sequence
from pathlib import Path

from .processes import Servers, run


def mount(
    servers: Servers, program: str, volume: Sequence[str], point: Path, *flags: object
) -> subprocess.Popen[bytes]:
    """Mounts with empty caches at a new directory. JuiceFS takes the same arguments."""
    point.mkdir()
    arguments = (*volume, point, "--cache-dir", f"{point}.cache", *flags)
    process = servers.start(point.name, program, "mount", *arguments)
    wait_until_mounted(servers, point)
    return process


def wait_until_mounted(servers: Servers, point: Path) -> None:
    servers.retry(lambda: run("mountpoint", "-q", point))


def unmount(servers: Servers, point: Path) -> None:
    """Returns when the mount's process has exited, so that everything is stored."""
    run("umount", point)
    servers.wait(point.name)
