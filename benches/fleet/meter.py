"""Measures the CPU time and bytes of some operations, and how saturated the machine is."""

import os
import re
import resource
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from launcher.processes import Failure, capture

from .cluster import Cluster, cpu_clock
from .tasks import looping

ROLES = ("leader", "nodes", "clients", "driver")
# A connection that ends takes its byte count with it.
ENDED_SHARE_MAX = 0.01


@dataclass
class Cost:
    """The totals of `count` operations."""

    operation: str
    count: float
    seconds: float = 0
    # Seconds by role. The nodes include the leader, which is missing if it has changed.
    cpu: dict[str, float] = field(default_factory=dict)
    # What the leader sent to the clients. None if there are none, or if too many reconnected.
    client_bytes: int | None = None
    network_bytes: float = 0
    busy: float = 0
    runnable: float = 0

    def sent(self) -> int:
        if self.client_bytes is None:
            raise Failure(f"clients reconnected without a fault during: {self.operation}")
        return self.client_bytes

    def leader_cpu(self) -> float:
        if "leader" not in self.cpu:
            raise Failure(f"the leader changed without a fault during: {self.operation}")
        return self.cpu["leader"]


def received(address: str, pids: Sequence[int]) -> dict[str, int]:
    """The payload bytes that each connection of these processes has received from an address."""
    found = {}
    for line in capture("ss", "-tinpHO", "state", "established", "dst", address).decode().splitlines():
        if any(int(pid) in pids for pid in re.findall(r"pid=(\d+)", line)):
            found[line.split()[2]] = sum(map(int, re.findall(r"bytes_received:(\d+)", line)))
    return found


def counters(cluster: Cluster, clients: Sequence[int], drivers: Sequence[int]) -> dict[str, float]:
    cores = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    lines = map(str.split, Path("/proc/stat").read_text().splitlines())
    ticks = [list(map(int, line[1:9])) for line in lines if line[0] in cores]
    exited = resource.getrusage(resource.RUSAGE_CHILDREN)
    commands = exited.ru_utime + exited.ru_stime - cluster.cpu_of_killed
    return {
        "seconds": time.monotonic(),
        "nodes": cluster.cpu(),
        "clients": commands + sum(map(cpu_clock, clients)),
        "driver": time.process_time() + sum(map(cpu_clock, drivers)),
        "network": int(re.findall(r"lo: *(\d+)", Path("/proc/net/dev").read_text())[0]),
        "ticks": sum(map(sum, ticks)),
        "idle": sum(core[3] + core[4] for core in ticks),
    }


def runnable_threads() -> int:
    """Of the whole machine, without the caller."""
    return int(re.findall(r"(\d+)/", Path("/proc/loadavg").read_text())[0]) - 1


@contextmanager
def metered(
    cost: Cost, cluster: Cluster, clients: Sequence[int] = (), drivers: Sequence[int] = ()
) -> Iterator[Cost]:
    """Fills in `cost` when the block ends. Commands that end within it count as clients."""
    leader = cluster.leader()
    term, pid = cluster.metric(leader, "term_number"), cluster.nodes[leader].pid
    connections = received(cluster.address(leader), clients)
    before, leader_cpu = counters(cluster, clients, drivers), cpu_clock(pid)
    runnable = [runnable_threads()]
    errors: list[str] = []
    with looping(errors) as loops:
        loops.start(lambda: runnable.append(runnable_threads()), every=0.1, first=0.1)
        yield cost
    if errors:
        raise Failure(errors[0])
    cluster.servers.check()
    leader_cpu = cpu_clock(cluster.nodes[leader].pid) - leader_cpu
    used = {name: now - before[name] for name, now in counters(cluster, clients, drivers).items()}
    cost.seconds, cost.network_bytes = used["seconds"], used["network"]
    cost.cpu = {role: used[role] for role in ROLES if role in used}
    cost.busy, cost.runnable = (1 - used["idle"] / max(1, used["ticks"]), statistics.mean(runnable))
    if cluster.metric(leader, "term_number") == term:
        cost.cpu["leader"] = leader_cpu
        after = received(cluster.address(leader), clients)
        if len(connections.keys() - after.keys()) < ENDED_SHARE_MAX * len(connections):
            cost.client_bytes = sum(now - connections.get(it, 0) for it, now in after.items())
