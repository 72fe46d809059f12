"""A cluster that is observed through its metrics, so that polling starts no process."""

import ctypes
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from launcher import cluster
from launcher.processes import Failure, until
from launcher.usage import scrape

NODES = (1, 2, 3)
# A node that uses less than this has no background work.
IDLE_CORES = 0.06
LIBC = ctypes.CDLL(None)


def cpu_clock(pid: int) -> float:
    """The CPU seconds of a process. The ticks in /proc are too coarse for a single operation."""
    clock = ctypes.c_int()
    if LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise Failure(f"process {pid} has exited")
    return time.clock_gettime(clock.value)


class Cluster(cluster.Cluster):
    def __init__(self, program: str, name: str, port: int, node_config: str = "") -> None:
        """Starts the first node. Node N listens on `port` + N."""
        config = Path(f"{name}.toml").absolute()
        config.write_text(node_config)
        # A scrub would add its CPU time to whichever row runs when it is due.
        flags = ("--scrub-interval", "0s", "--config", config)
        super().__init__(program, name, (port + node for node in NODES), flags, metrics=True)
        self.cpu_of_killed = 0.0
        self.has_followers = False
        self.start(1, "--init")
        self.leader()

    def data_dir(self, node: int) -> Path:
        return Path(self.name, f"{self.name}-{node}").absolute()

    def start(self, node: int, *flags: object) -> None:
        super().start(node, *flags)
        self.servers.retry(lambda: scrape(self.metrics_port(node)))

    def kill(self, node: int) -> None:
        if self.nodes[node].poll() is None:
            self.cpu_of_killed += cpu_clock(self.nodes[node].pid)
        super().kill(node)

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
        """Tries only once, so that the row reports a failure."""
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
        for table in self.data_dir(node).glob("state-*/*.sst"):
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
