"""Metadata nodes on the loopback interface, with TLS. HELIOFS names the program."""

import os
import random
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from launcher import cluster
from launcher.processes import Servers, capture, wait_for

PATIENCE = 120
# These are below the ports that the system gives to outgoing connections.
PORTS = random.sample(range(10_000, 20_000), 1000)


def heliofs(*arguments: object) -> str:
    return capture(os.environ["HELIOFS"], *arguments, seconds=PATIENCE).decode()


def wait_until(condition: Callable[[], object]) -> None:
    wait_for("a condition", condition, PATIENCE, every=0.05)


def free_port() -> int:
    while True:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port := PORTS.pop()))
            return port


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Cluster(cluster.Cluster):
    def __init__(self, directory: Path, size: int, *flags: str) -> None:
        certificate = Path(os.environ["HELIOFS_TLS_CA"]).with_name("localhost.pem")
        flags = (*flags, f"--tls-cert={certificate}", "--tls-required")
        ports = [free_port() for _ in range(size)]
        super().__init__(os.environ["HELIOFS"], "node", ports, flags, Servers(directory))
        self.directory = directory
        # With a name, clients use their cache of DNS results, which a fork must not break.
        self.hosts = ",".join(f"localhost:{port}" for port in ports)
        self.url = f"helio://{self.hosts}"

    def start(self, node: int, *flags: object) -> None:
        super().start(node, *flags)
        self.status(node)

    def format(self, name: str, *flags: object) -> str:
        heliofs("format", self.url, name, "--bucket", self.directory / f"bucket-{name}", *flags)
        return f"{self.hosts}/{name}"
