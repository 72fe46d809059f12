"""Provides the rows with clusters, which they share, and with clients, which end with the row."""

import itertools
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from comparison import content
from comparison.errors import Failure
from comparison.processes import Servers, run

from .clients import Client, Host
from .cluster import Cluster
from .dataset import SEED_BYTES, SEED_FILE, Dataset
from .meter import Cost, metered
from .settings import Settings
from .tasks import each, until

CLIENTS_PER_HOST = 250


@dataclass
class Site:
    """A cluster with a generated volume."""

    cluster: Cluster
    dataset: Dataset
    load: Cost


@dataclass
class Mount:
    point: Path
    pid: int


class Bench:
    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.cleanup = ExitStack()
        self.numbers = itertools.count(1)
        # The sandbox has its own network namespace, so all ports are free.
        self.ports = itertools.count(24000, 20)
        self.sites: dict[str, Site | None] = {}
        # The processes of this row that have sessions, and those that only use mounts.
        self.client_pids: list[int] = []
        self.driver_pids: list[int] = []

    def small(self) -> Site:
        return self.site("small", self.settings.scaled(100_000))

    def large(self) -> Site:
        return self.site("large", self.settings.scaled(20_000_000))

    def site(self, name: str, files: int) -> Site:
        if name not in self.sites:
            # If this fails, later rows do not spend minutes on another attempt.
            self.sites[name] = None
            self.sites[name] = self.generate(name, Dataset(files))
        if not (site := self.sites[name]):
            raise Failure(f"an earlier row could not generate the {name} volume")
        site.cluster.recover()
        self.cleanup.callback(site.cluster.servers.check)
        return site

    def generate(self, name: str, dataset: Dataset) -> Site:
        print(f"    loading {dataset.files:,} files", flush=True)
        seed = self.dump_seed(name)
        cluster = Cluster(self.settings.heliofs, name, next(self.ports))
        with ExitStack() as on_failure:
            on_failure.callback(cluster.stop)
            with metered(Cost("Load and index a file", dataset.files), cluster) as cost:
                command = ("load", cluster.volume, "-", "--i-know-the-source-is-dead")
                loader = Servers()
                process = loader.start(f"{name}-load", cluster.program, *command)
                assert process.stdin
                # If the command stops reading, its own error says why.
                with suppress(BrokenPipeError), process.stdin:
                    dataset.write_dump(seed, process.stdin)
                if process.wait():
                    loader.check()
                cluster.settle()
                # This flushes the state, so that all of it is on the disk.
                cluster.command("raft", "snapshot", cluster.url)
            # Copying the state is much cheaper than loading it on three nodes.
            cluster.add_followers()
            on_failure.pop_all()
        return Site(cluster, dataset, cost)

    def dump_seed(self, name: str) -> Path:
        bucket, dump = Path(f"{name}-bucket").absolute(), Path(f"{name}-seed.json")
        bucket.mkdir()
        cluster = Cluster(self.settings.heliofs, f"{name}-seed", next(self.ports))
        try:
            storage = ("--storage", "file", "--bucket", bucket)
            cluster.command("format", cluster.volume, *storage, "--no-backup")
            with self.mounted(cluster) as mount:
                content.write(mount.point / SEED_FILE, SEED_BYTES)
            cluster.command("dump", cluster.volume, dump)
        finally:
            cluster.stop()
        return dump

    @contextmanager
    def mounted(self, cluster: Cluster, *flags: str) -> Iterator[Mount]:
        point = Path(f"mount-{next(self.numbers)}").absolute()
        point.mkdir()
        flags = ("--no-keeper", "--cache-size", "0", "--cache-dir", f"{point}.cache", *flags)
        server = Servers()
        process = server.start(point.name, cluster.program, "mount", cluster.volume, point, *flags)
        with running(process, self.client_pids):
            until(lambda: process.poll() is not None or os.path.ismount(point), "a mount", 60)
            server.check()
            try:
                yield Mount(point, process.pid)
            finally:
                run("umount", "--lazy", "--no-canonicalize", point)
            process.wait(60)

    def mount(self, cluster: Cluster, *flags: str) -> Mount:
        return self.cleanup.enter_context(self.mounted(cluster, *flags))

    def mount_clients(self, cluster: Cluster, count: int) -> list[Client]:
        mounts = [self.mount(cluster) for _ in range(count)]
        host = Host(f"mounts-{next(self.numbers)}", sys.executable, "-m", "fleet.mounted")
        self.cleanup.enter_context(running(host.process, self.driver_pids))
        for mount in mounts:
            Client(host, mount.pid).call("connect", str(mount.point))
        return list(host.clients)

    def library_clients(self, cluster: Cluster, count: int) -> list[Client]:
        """The clients all connect at once, as those of a job do."""
        clients = []
        for first in range(0, count, CLIENTS_PER_HOST):
            host = Host(f"library-{next(self.numbers)}", self.settings.client_program, "clients")
            self.cleanup.enter_context(running(host.process, self.client_pids))
            size = min(CLIENTS_PER_HOST, count - first)
            clients += [Client(host, host.process.pid) for _ in range(size)]
        self.cleanup.enter_context(connected(clients, cluster))
        return list(clients)

    def fleet(self, cluster: Cluster) -> list[Client]:
        mounts = self.mount_clients(cluster, self.settings.mounts)
        return mounts + self.library_clients(cluster, self.settings.clients)

    @contextmanager
    def measure(
        self, cluster: Cluster, costs: list[Cost], operation: str, count: float = 0
    ) -> Iterator[Cost]:
        with metered(Cost(operation, count), cluster, self.client_pids, self.driver_pids) as cost:
            yield cost
        costs.append(cost)


@contextmanager
def running(process: subprocess.Popen[bytes], pids: list[int]) -> Iterator[None]:
    pids.append(process.pid)
    try:
        yield
    finally:
        pids.remove(process.pid)
        process.kill()
        process.wait(30)


@contextmanager
def connected(clients: list[Client], cluster: Cluster) -> Iterator[None]:
    """After an error, requests may still be pending, so the clients do not disconnect."""
    each(lambda it: it.call("connect", cluster.volume), clients)
    yield
    each(lambda it: it.call("disconnect"), [it for it in clients if not it.is_dead])
