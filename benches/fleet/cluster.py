"""Starts, observes and kills the metadata nodes of one cluster."""

import ctypes
import http.client
import json
import subprocess
import time
from collections import defaultdict
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from comparison.errors import Failure
from comparison.processes import Servers, run

from .settings import Settings
from .tasks import until

NODES = (1, 2, 3)
# A node that uses less than this has no background work.
IDLE_CORES = 0.06
LIBC = ctypes.CDLL(None)


def scrape(port: int) -> dict[str, float]:
    """The metrics at a port, each summed over its labels."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", "/metrics")
        lines = connection.getresponse().read().decode().splitlines()
    sums: dict[str, float] = defaultdict(float)
    for line in lines:
        if line.startswith("heliofs_"):
            name, _, value = line.rpartition(" ")
            sums[name.partition("{")[0]] += float(value)
    return dict(sums)


def cpu_clock(pid: int) -> float:
    """The CPU seconds of a process. The ticks in /proc are too coarse for a single operation."""
    clock = ctypes.c_int()
    if LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise Failure(f"process {pid} has exited")
    return time.clock_gettime(clock.value)


class Cluster:
    def __init__(self, settings: Settings, name: str, port: int) -> None:
        """Starts the first node. Node N listens on `port` + N."""
        self.program, self.name, self.port = settings.heliofs, name, port
        self.config = Path(f"{name}.toml").absolute()
        self.config.write_text(settings.node_config)
        self.url = "helio://" + ",".join(map(self.address, NODES))
        self.volume = f"{self.url}/vol"
        self.servers = Servers()
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self.cpu_of_killed = 0.0
        self.has_followers = False
        self.start(1, "--init")
        self.leader()

    def address(self, node: int) -> str:
        return f"127.0.0.1:{self.port + node}"

    def metrics_port(self, node: int) -> int:
        return self.port + 10 + node

    def directory(self, node: int) -> Path:
        return Path(self.name, f"{self.name}-{node}").absolute()

    def start(self, node: int, *flags: str) -> None:
        directory = self.directory(node)
        place = ("--id", node, "--data-dir", directory, "--listen", self.address(node))
        metrics = ("--metrics", f"127.0.0.1:{self.metrics_port(node)}")
        flags = ("--config", str(self.config), *flags)
        # A scrub would add its CPU time to whichever row runs when it is due.
        command = (self.program, "meta", *place, *metrics, "--scrub-interval", "0s", *flags)
        self.nodes[node] = self.servers.start(directory.name, *command)
        self.servers.retry(lambda: scrape(self.metrics_port(node)))

    def kill(self, node: int) -> None:
        process = self.nodes.pop(node)
        del self.servers.running[self.directory(node).name]
        if process.poll() is None:
            self.cpu_of_killed += cpu_clock(process.pid)
        process.kill()
        process.wait()

    def stop(self) -> None:
        for node in list(self.nodes):
            self.kill(node)

    def add_followers(self) -> None:
        for node in NODES[1:]:
            if node not in self.nodes:
                self.start(node)
            self.command("raft", "add", self.url, node, self.address(node))
        self.catch_up()
        self.has_followers = True

    def catch_up(self) -> None:
        """Waits for all nodes. `raft add` returns while one may still lack some entries."""

        def applied() -> list[float]:
            return [self.metric(node, "applied_index") for node in self.nodes]

        wanted = max(applied())
        until(lambda: min(applied()) >= wanted, "all nodes to catch up", 300, every=0.2)

    def recover(self) -> None:
        """Undoes what a failed row may have left: stopped nodes, and sessions of killed clients."""
        for node in NODES:
            if node not in self.nodes or self.nodes[node].poll() is not None:
                self.start(node)
        if not self.has_followers:
            self.add_followers()
        until(lambda: self.metric(self.leader(), "sessions_count") == 0, "sessions to end", 120)

    def command(self, *words: object) -> Any:
        return json.loads(run(self.program, *words, "--json"))

    def used(self, resource: str) -> int:
        """The volume's `bytes` or `inodes`."""
        (volume,) = self.command("status", self.volume)["volumes"]
        return int(volume[f"used_{resource}"])

    def metric(self, node: int, name: str) -> float:
        value = scrape(self.metrics_port(node)).get(f"heliofs_meta_{name}")
        if value is None:
            raise Failure(f"this heliofs has no metric heliofs_meta_{name}")
        return value

    def leader(self) -> int:
        def find() -> int | None:
            self.servers.check()
            leaders = [node for node in self.nodes if self.metric(node, "leader_bool")]
            return leaders[0] if len(leaders) == 1 else None

        return until(find, "a leader", 60)

    def transfer(self) -> None:
        self.command("raft", "transfer", self.url, self.leader() % len(NODES) + 1)

    def cpu(self) -> float:
        return self.cpu_of_killed + sum(cpu_clock(it.pid) for it in self.nodes.values())

    def settle(self, window: float = 0.5) -> None:
        """Waits for background work, such as indexing, which would distort a measurement."""

        def is_idle() -> bool:
            before = self.cpu()
            time.sleep(window)
            return self.cpu() - before < IDLE_CORES * len(self.nodes) * window

        until(is_idle, "the nodes to become idle", 900)

    def state_bytes(self, node: int) -> int:
        total = 0
        for table in self.directory(node).glob("state-*/*.sst"):
            with suppress(FileNotFoundError):  # RocksDB has just compacted it.
                total += table.stat().st_size
        return total

    def verify_replicas(self) -> None:
        running = ",".join(map(self.address, self.nodes))

        def at_one_position() -> Any:
            found = self.command("raft", "digest", f"helio://{running}/vol")
            return len({it.get("position") for it in found}) == 1 and found

        # Background work goes on, and digests of different positions cannot be compared.
        found = until(at_one_position, "all nodes to reach one position", 120, every=0.5)
        digests = {it.get("digest") for it in found}
        if len(found) != len(self.nodes) or len(digests) != 1 or None in digests:
            raise Failure(f"the nodes do not have the same metadata: {found}")
