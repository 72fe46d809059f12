"""The bytes that the leader sends for shuffled opens and for published checkpoints."""

import random
import time
from functools import partial
from pathlib import Path

from ..bench import Bench
from ..clients import Client
from ..cluster import Cluster
from ..progress import phase
from ..report import Result
from ..tasks import each
from ..worker import Worker, verify

FLEET_OPENS = 30_000
# A client prefetches only directories that it returns to. One mount therefore stays in a million
# files, which are still more than it can cache.
MOUNT_DIRECTORIES = 2000
WARM_UP_OPENS_PER_DIRECTORY = 4
MOUNT_OPENS = 2000
FILES_PER_CLIENT = 3
# A client reads a larger file back from the leader ten seconds later, to move it to the bucket.
# Only the measurement with many clients would last long enough to include that.
PUBLISHED_BYTES = 2048
# The traffic does grow up to 16 clients, each of which hears of every change.
PUBLISHERS_MIN = 25
# For ten times the clients. Batching makes the framing vary.
GROWTH_MAX = 1.5
# Clients that started together poll together, so a shorter sample of idle traffic can miss that.
POLL_SECONDS = 10


def opens(bench: Bench, result: Result) -> None:
    site, settings = bench.large(), bench.settings
    cluster, choice = site.cluster, random.Random(settings.seed)

    def read(client: Client, directories: range) -> None:
        site.dataset.read_one(client, choice, directories)

    def read_many(client: Client) -> None:
        for _ in range(opens_each):
            read(client, site.dataset.data)

    (mount,), some = (bench.mount_clients(cluster, 1), site.dataset.data[:MOUNT_DIRECTORIES])
    phase("Warm up the mount")
    for _ in range(WARM_UP_OPENS_PER_DIRECTORY * len(some)):
        read(mount, some)
    with bench.measure(cluster, result.costs, "Read a file, one mount", MOUNT_OPENS) as one:
        for _ in range(MOUNT_OPENS):
            read(mount, some)
    clients = bench.fleet(cluster)
    opens_each = max(1, FLEET_OPENS // len(clients))
    idle = idle_bytes_per_second(bench, cluster)
    with bench.measure(cluster, result.costs, f"Read a file, {len(clients):,} clients") as many:
        each(read_many, clients, settings.busy(len(clients)))
    many.count = opens_each * len(clients)
    alone, together = (one.sent() / one.count, (many.sent() - idle * many.seconds) / many.count)
    result.figures = {"Bytes per open, one mount": alone, "Bytes per open, all clients": together}
    result.judge(
        max(alone, together) < 1000,
        f"{together:,.0f} bytes with {len(clients):,} clients and {alone:,.0f} with one mount, "
        f"at {site.dataset.files:,} files",
    )


def publish(bench: Bench, result: Result) -> None:
    cluster, settings = bench.empty(), bench.settings
    readers = bench.library_clients(cluster, 16)
    mounts = max(1, settings.mounts // 10)
    libraries = max(PUBLISHERS_MIN, settings.clients // 10)
    few = bench.mount_clients(cluster, mounts) + bench.library_clients(cluster, libraries)
    of_few = publishing_bytes(bench, cluster, few, readers, result)
    many = few + bench.mount_clients(cluster, settings.mounts - mounts)
    many += bench.library_clients(cluster, max(2 * libraries, settings.clients) - libraries)
    of_many = publishing_bytes(bench, cluster, many, readers, result)
    result.judge(
        of_many <= GROWTH_MAX * of_few,
        f"{of_few:,.0f} bytes with {len(few):,} clients, {of_many:,.0f} with {len(many):,}",
    )


def publishing_bytes(
    bench: Bench, cluster: Cluster, clients: list[Client], readers: list[Client], result: Result
) -> float:
    """The bytes for each file, without the heartbeats that idle clients get as well."""
    workers = [Worker(it, f"publish-{len(clients)}", bench.settings.seed) for it in clients]
    at_once = max(PUBLISHERS_MIN, bench.settings.busy(len(workers)))
    phase("Publish the first files")
    clients[-1].call("mkdir", f"{workers[-1].top}/checkpoints")
    publish_one = partial(Worker.publish, size=PUBLISHED_BYTES)
    # Afterwards every client has the directory in its cache.
    each(publish_one, workers, at_once)
    idle = idle_bytes_per_second(bench, cluster)
    expired = expired_leases()
    label = f"Publish a file, {len(clients):,} clients"
    with bench.measure(cluster, result.costs, label, FILES_PER_CLIENT * len(clients)) as cost:
        for _ in range(FILES_PER_CLIENT):
            each(publish_one, workers, at_once)
    result.figures[f"Expired leases, {len(clients):,} clients"] = expired_leases() - expired
    verify(workers, readers)
    net = (cost.sent() - idle * cost.seconds) / cost.count
    result.figures[f"Bytes per file without heartbeats, {len(clients):,} clients"] = net
    return net


def expired_leases() -> int:
    """A client without a session lease asks the leader for every component of a path."""
    return sum(it.read_bytes().count(b"the session lease expired") for it in Path().glob("*.log"))


def idle_bytes_per_second(bench: Bench, cluster: Cluster) -> float:
    """The heartbeats, whose share of an operation would depend on the speed of the machine."""
    rates = []
    # The first sample may include the aftermath of earlier operations.
    for _ in range(2):
        with bench.measure(cluster, [], "Idle") as idle:
            time.sleep(POLL_SECONDS)
        rates.append(idle.sent() / idle.seconds)
    return min(rates)
