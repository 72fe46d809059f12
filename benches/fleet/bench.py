"""Provides the rows with clusters and clients. Only the large cluster outlives a row."""

import fcntl
import itertools
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from launcher import mounts
from launcher.processes import Failure, Servers, run
from launcher.usage import memory_mib

from . import image
from .clients import Client, Host
from .cluster import Cluster
from .dataset import SEED_DATA, SEED_FILE, Dataset
from .meter import Cost, metered
from .progress import phase
from .settings import Settings
from .tasks import each

CLIENTS_PER_HOST = 250
# A kept node must find itself at the same address.
SITE_PORTS = {"small": 23900, "large": 23920, "single": 23940}
LOAD_SECONDS_MAX = 300
LOADED_PER_SECOND_MIN = 5000
# A node looks for volumes without an index every two seconds.
INDEXING_PAUSE_MAX = 3


@dataclass
class Site:
    """A cluster with a generated volume."""

    cluster: Cluster
    dataset: Dataset
    load: Cost
    load_peak_mib: float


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
        self.large_site: Site | None = None
        self.has_tried_loading = False
        # The processes of this row that have sessions, and those that only use mounts.
        self.client_pids: list[int] = []
        self.driver_pids: list[int] = []

    def empty(self) -> Cluster:
        """Three nodes with an empty volume, which end with the row."""
        name = f"empty-{next(self.numbers)}"
        cluster = self.cleanup.enter_context(self.formatted(name, make_bucket(name)))
        cluster.add_followers()
        return cluster

    def small(self) -> Site:
        """Three nodes that end with the row. Only one row may use them."""
        site = self.site("small", self.settings.scaled(100_000))
        self.cleanup.callback(site.cluster.close)
        site.cluster.add_followers()
        return site

    def single(self) -> Site:
        """One node that ends with the row. Only one row may use it."""
        site = self.site("single", self.settings.scaled(1_000_000))
        self.cleanup.callback(site.cluster.close)
        return site

    def loaded(self) -> Site:
        """The large volume, which has one node until a row has asked for `large`."""
        if not self.has_tried_loading:
            # If this fails, later rows do not spend minutes on another attempt.
            self.has_tried_loading = True
            self.large_site = self.site("large", self.settings.files)
        if not self.large_site:
            raise Failure("an earlier row could not generate the large volume")
        self.cleanup.callback(self.large_site.cluster.servers.check)
        return self.large_site

    def large(self) -> Site:
        site = self.loaded()
        phase("Wait for three nodes without sessions")
        # Copying the state to the followers is much cheaper than loading it on three nodes.
        site.cluster.recover()
        return site

    def start_cluster(self, name: str, port: int) -> Cluster:
        return Cluster(self.settings.heliofs, name, port, self.settings.node_config)

    def site(self, name: str, files: int) -> Site:
        dataset, bucket, keep = Dataset(files), make_bucket(name), self.settings.keep
        kept = Path(keep, f"{name}-{dataset.files}")
        if keep and kept.exists():
            print(f"    using {kept}", flush=True)
            image.copy(kept, Path(name))
        else:
            # The load does not count against the row's time limit.
            left = signal.alarm(LOAD_SECONDS_MAX + dataset.files // LOADED_PER_SECOND_MIN)
            self.generate(name, dataset, bucket)
            signal.alarm(left)
            if keep:
                image.save(Path(name), kept)
        cost, peak_mib = json.loads(Path(name, "load.json").read_text())
        cluster = self.start_cluster(name, SITE_PORTS[name])
        return Site(cluster, dataset, Cost(**cost), peak_mib)

    def generate(self, name: str, dataset: Dataset, bucket: Path) -> None:
        """Leaves a stopped node, and what the load has cost, in the directory `name`."""
        print(f"    loading {dataset.files:,} files", flush=True)
        seed = Path(f"{name}-seed.json")
        with self.formatted(f"{name}-seed", bucket) as cluster:
            with self.mounted(cluster) as mount:
                (mount.point / SEED_FILE).write_bytes(SEED_DATA)
            cluster.command("dump", cluster.volume, seed)
        cluster = self.start_cluster(name, SITE_PORTS[name])
        try:
            with metered(Cost("Load and index a file", dataset.files), cluster) as cost:
                load(cluster, dataset, seed)
            peak_mib = memory_mib(cluster.nodes[1].pid, "VmHWM")
        finally:
            cluster.close()
        Path(name, "load.json").write_text(json.dumps([asdict(cost), peak_mib]))

    @contextmanager
    def formatted(self, name: str, bucket: Path) -> Iterator[Cluster]:
        cluster = self.start_cluster(name, next(self.ports))
        try:
            storage = ("--storage", "file", "--bucket", bucket)
            cluster.command("format", cluster.volume, *storage, "--no-backup")
            yield cluster
            cluster.servers.check()
        finally:
            cluster.close()

    @contextmanager
    def mounted(self, cluster: Cluster, *flags: str) -> Iterator[Mount]:
        point = Path(f"mount-{next(self.numbers)}").absolute()
        flags = ("--no-keeper", "--cache-size", "0", *flags)
        process = mounts.mount(Servers(), cluster.program, [cluster.volume], point, *flags)
        with running(process, self.client_pids):
            try:
                yield Mount(point, process.pid)
            finally:
                run("umount", "--lazy", "--no-canonicalize", point)
            process.wait(60)

    def mount(self, cluster: Cluster, *flags: str) -> Mount:
        return self.cleanup.enter_context(self.mounted(cluster, *flags))

    def mount_clients(self, cluster: Cluster, count: int) -> list[Client]:
        phase(f"Start mounts: {count}")
        started = [self.mount(cluster) for _ in range(count)]
        host = Host(f"mounts-{next(self.numbers)}", sys.executable, "-m", "fleet.mounted")
        self.cleanup.enter_context(running(host.process, self.driver_pids))
        for mount in started:
            Client(host, mount.pid).call("connect", str(mount.point))
        return list(host.clients)

    def library_clients(self, cluster: Cluster, count: int, *options: str) -> list[Client]:
        """The clients all connect at once, as those of a job do."""
        phase(f"Connect library clients: {count:,}")
        clients = []
        for first in range(0, count, CLIENTS_PER_HOST):
            host = Host(f"library-{next(self.numbers)}", self.settings.client_program, "clients")
            self.cleanup.enter_context(running(host.process, self.client_pids))
            size = min(CLIENTS_PER_HOST, count - first)
            clients += [Client(host, host.process.pid) for _ in range(size)]
        self.cleanup.enter_context(connected(clients, cluster.volume, *options))
        return list(clients)

    def fleet(self, cluster: Cluster, *options: str) -> list[Client]:
        clients = self.mount_clients(cluster, self.settings.mounts)
        return clients + self.library_clients(cluster, self.settings.clients, *options)

    @contextmanager
    def measure(
        self, cluster: Cluster, costs: list[Cost], operation: str, count: float = 0
    ) -> Iterator[Cost]:
        phase(f"Measure: {operation}")
        with metered(Cost(operation, count), cluster, self.client_pids, self.driver_pids) as cost:
            yield cost
        costs.append(cost)


def make_bucket(name: str) -> Path:
    """A volume records its bucket's path. The sandbox's own /run gives all runs the same one."""
    stored, shown = Path(name, "bucket"), Path("/run", f"{name}-bucket")
    stored.mkdir(parents=True)
    shown.mkdir()
    run("mount", "--bind", stored, shown)
    return shown


def load(cluster: Cluster, dataset: Dataset, seed: Path) -> None:
    command, loader = (("load", cluster.volume, "-", "--i-know-the-source-is-dead"), Servers())
    process = loader.start(f"{cluster.name}-load", cluster.program, *command)
    assert process.stdin
    fcntl.fcntl(process.stdin, fcntl.F_SETPIPE_SZ, 1 << 20)
    # If the command stops reading, its own error says why.
    with suppress(BrokenPipeError), process.stdin:
        dataset.write_dump(seed, process.stdin)
    if process.wait():
        loader.check()
    print("    indexing", flush=True)
    cluster.settle(INDEXING_PAUSE_MAX)
    # This flushes the state, so that all of it is on the disk.
    cluster.command("raft", "snapshot", cluster.url)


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
def connected(clients: list[Client], *words: str) -> Iterator[None]:
    """After an error, requests may still be pending, so the clients do not disconnect."""
    each(lambda it: it.call("connect", *words), clients)
    yield
    each(lambda it: it.call("disconnect"), [it for it in clients if not it.is_dead])
