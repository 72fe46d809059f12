"""The mounts of the benchmark."""

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from launcher import mounts
from launcher.processes import Servers, run
from launcher.usage import scrape

NUMBERS = itertools.count(1)
FIRST_METRICS_PORT = 10_000


class Mount:
    """A new mount with empty caches."""

    def __init__(self, program: str, url: str, *flags: str) -> None:
        number = next(NUMBERS)
        self.path, self._port = Path(f"mount-{number}").absolute(), FIRST_METRICS_PORT + number
        self._servers = Servers()
        metrics = ("--metrics", f"127.0.0.1:{self._port}")
        mounts.mount(self._servers, program, [url], self.path, *metrics, *flags)

    def metric(self, name: str) -> float:
        return scrape(self._port).get(f"heliofs_{name}", 0)

    def unmount(self) -> None:
        mounts.unmount(self._servers, self.path)
        run("rm", "-rf", f"{self.path}.cache")


@contextmanager
def mounted(program: str, url: str) -> Iterator[Mount]:
    """A mount without background jobs."""
    mount = Mount(program, url, "--no-bgjob")
    yield mount
    mount.unmount()
