"""The clusters and mounts of the benchmark."""

import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from comparison.processes import Servers, run
from comparison.systems import ENVIRONMENT
from fleet.cluster import Cluster, scrape
from fleet.settings import Settings

NUMBERS = itertools.count(1)
FIRST_METRICS_PORT = 10_000


def start_cluster(program: str, name: str, port: int, node_config: str = "") -> Cluster:
    """A cluster of one node."""
    os.environ.update(ENVIRONMENT)
    return Cluster(Settings(program, "", 1, 1, 1, [], 0, "", {}, node_config), name, port)


class Mount:
    """A new mount with empty caches."""

    def __init__(self, program: str, url: str, *flags: str) -> None:
        number = next(NUMBERS)
        self.path, self._port = Path(f"mount-{number}").absolute(), FIRST_METRICS_PORT + number
        self.path.mkdir()
        self._servers = Servers()
        own = ("--cache-dir", f"{self.path}.cache", "--metrics", f"127.0.0.1:{self._port}")
        self._servers.start(self.path.name, program, "mount", url, self.path, *own, *flags)
        self._servers.retry(lambda: run("mountpoint", "-q", self.path))

    def metric(self, name: str) -> float:
        return scrape(self._port).get(f"heliofs_{name}", 0)

    def unmount(self) -> None:
        run("umount", self.path)
        self._servers.wait(self.path.name)
        run("rm", "-rf", f"{self.path}.cache")


@contextmanager
def mounted(program: str, url: str) -> Iterator[Mount]:
    """A mount without background jobs."""
    mount = Mount(program, url, "--no-bgjob")
    yield mount
    mount.unmount()
