"""Starts, observes and kills the metadata nodes of one cluster on loopback."""

import json
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from .processes import Servers, capture, run, wait_for


class Cluster:
    """The nodes are numbered from 1. A node starts with the current `program` and `flags`."""

    def __init__(
        self,
        program: str,
        name: str,
        ports: Iterable[int],
        flags: Sequence[object] = (),
        servers: Servers | None = None,
        metrics: bool = False,
    ) -> None:
        self.program, self.name, self.flags = program, name, flags
        self.ports = dict(enumerate(ports, 1))
        self.servers, self.metrics = servers or Servers(), metrics
        self.url = "helio://" + ",".join(map(self.address, self.ports))
        self.volume = f"{self.url}/vol"
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}

    def address(self, node: int) -> str:
        return f"127.0.0.1:{self.ports[node]}"

    def metrics_port(self, node: int) -> int:
        return self.ports[node] + 10

    def data_dir(self, node: int) -> Path:
        return (self.servers.directory / f"{self.name}-{node}").absolute()

    def start(self, node: int, *flags: object) -> None:
        place = ("--id", node, "--data-dir", self.data_dir(node), "--listen", self.address(node))
        if self.metrics:
            flags = (*flags, "--metrics", f"127.0.0.1:{self.metrics_port(node)}")
        command = (self.program, "meta", *place, *flags, *self.flags)
        self.nodes[node] = self.servers.start(f"{self.name}-{node}", *command)

    def form(self) -> None:
        """Starts all nodes, and returns when they are one cluster."""
        for node in self.ports:
            self.start(node, *["--init"] * (node == 1))
        self.leader()
        for node in list(self.ports)[1:]:
            self.insist("raft", "add", f"helio://{self.address(1)}", node, self.address(node))

    def kill(self, node: int) -> None:
        del self.nodes[node]
        self.servers.kill(f"{self.name}-{node}")

    def close(self) -> None:
        for node in list(self.nodes):
            self.kill(node)

    def command(self, *words: object) -> Any:
        """Runs a command of heliofs once, for as long as it takes, and returns its JSON."""
        return json.loads(capture(self.program, *words, "--json"))

    def insist(self, *words: object) -> Any:
        """Repeats a short command until it succeeds, as during a start or an election."""
        command = (self.program, *words, "--json")
        return json.loads(wait_for("the cluster", lambda: run(*command), check=self.servers.check))

    def status(self, node: int | None = None) -> Any:
        """Waits until the cluster, or that node, responds to `raft status`."""
        return self.insist("raft", "status", f"helio://{self.address(node)}" if node else self.url)

    def leader(self) -> int:
        def named() -> int | None:
            leader: int | None = self.status()["leader"]
            return leader

        return wait_for("a leader", named, despite=())

    def catch_up(self) -> None:
        """Waits until there is a leader, and all nodes have applied what is committed now."""

        def positions(name: str) -> list[int]:
            return [node.get(name, -1) for node in self.status()["nodes"]]

        self.leader()
        wanted = max(positions("committed_index"))
        wait_for("all nodes to catch up", lambda: min(positions("applied_index")) >= wanted)

    def transfer(self) -> None:
        self.insist("raft", "transfer", self.url, self.leader() % len(self.ports) + 1)
