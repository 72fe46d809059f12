"""Metadata nodes on the loopback interface, with TLS. HELIOFS names the program."""

import json
import os
import random
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

PATIENCE = 120
# These are below the ports that the system gives to outgoing connections.
PORTS = random.sample(range(10_000, 20_000), 1000)


def heliofs(*arguments: object) -> str:
    command = [os.environ["HELIOFS"], *map(str, arguments)]
    return subprocess.check_output(command, text=True, timeout=PATIENCE)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while True:
        with suppress(subprocess.CalledProcessError):
            if condition():
                return
        assert time.monotonic() < deadline, "the condition was not reached"
        time.sleep(0.05)


def free_port() -> int:
    while True:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port := PORTS.pop()))
            return port


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Cluster:
    def __init__(self, directory: Path, size: int, *flags: str) -> None:
        self.directory = directory
        self.flags = flags
        self.ports = {node: free_port() for node in range(1, size + 1)}
        # With a name, clients use their cache of DNS results, which a fork must not break.
        self.hosts = ",".join(f"localhost:{port}" for port in self.ports.values())
        self.url = f"helio://{self.hosts}"
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}

    def form(self) -> None:
        for node, port in self.ports.items():
            self.start(node)
            if node == 1:
                heliofs("raft", "init", f"helio://127.0.0.1:{port}")
            else:
                heliofs("raft", "add", self.url, node, f"127.0.0.1:{port}")
        wait_until(self.leader)

    def start(self, node: int) -> None:
        certificate = Path(os.environ["HELIOFS_TLS_CA"]).with_name("localhost.pem")
        address = f"127.0.0.1:{self.ports[node]}"
        command = [
            os.environ["HELIOFS"],
            "meta",
            f"--id={node}",
            f"--listen={address}",
            *self.flags,
        ]
        command += [
            f"--data-dir={self.directory}/{node}",
            f"--tls-cert={certificate}",
            "--tls-required",
        ]
        with open(self.directory / f"{node}.log", "ab") as log:
            self.nodes[node] = subprocess.Popen(command, stdout=log, stderr=log)
        wait_until(
            lambda: listens(self.ports[node]) and heliofs("raft", "status", f"helio://{address}")
        )

    def leader(self) -> int:
        return int(json.loads(heliofs("raft", "status", self.url, "--json")).get("leader") or 0)

    def format(self, name: str, *flags: object) -> str:
        heliofs("format", self.url, name, "--bucket", self.directory / f"bucket-{name}", *flags)
        return f"{self.hosts}/{name}"

    def kill(self, node: int) -> None:
        self.nodes[node].kill()
        self.nodes.pop(node).wait()

    def close(self) -> None:
        for node in list(self.nodes):
            self.kill(node)
