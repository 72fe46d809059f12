"""The group `commits`: one commit beside its limit, and the rate of commits beside etcd."""

import json
import os
from collections.abc import Callable
from pathlib import Path

from launcher.processes import capture

from ..settings import LOAD
from ..systems import Etcd, Heliofs, System
from .steps import record_latency, timed

CALLS = 3000
CLIENTS = (1, 16, 256)

COMMIT = "one commit through a mount"
FUSE = "FUSE round trip"
LOOPBACK = "loopback round trip"
APPEND = "synced append"
# How many of each a commit needs: it goes to the leader, and from there to a follower's disk.
LIMIT = {FUSE: 1, LOOPBACK: 2, APPEND: 1}


def run(system: System) -> None:
    if isinstance(system, Heliofs):
        path = system.mount(*system.waiting_options) / "file"
        path.touch()
        with open(path) as file:
            repeat(system, COMMIT, lambda: os.utime(file.fileno()))
        Path("token").touch(0o600)
        Path("token").write_text(os.environ["HELIOFS_TOKEN"])
        target = ("--url", system.url, "--volume", "vol", "--token-file", "token")
        measure_rates(system, "commits", *target)
    elif isinstance(system, Etcd):
        measure_rates(system, "etcd-commits", "--url", system.leader())
    else:
        measure_limits(system)


def measure_rates(system: System, *command: str) -> None:
    for clients in CLIENTS:
        label = f"commits of {clients} client{'s' * (clients > 1)}"
        generate(system, label, *command, "--clients", str(clients))


def measure_limits(system: System) -> None:
    directory = os.open(system.mount(), os.O_RDONLY)
    repeat(system, FUSE, lambda: os.fstatvfs(directory))
    os.close(directory)
    generate(system, LOOPBACK, "loopback")
    with open("log", "ab", buffering=0) as log:

        def append() -> None:
            log.write(bytes(128))
            os.fdatasync(log)

        repeat(system, APPEND, append)


def repeat(system: System, label: str, call: Callable[[], object]) -> None:
    latencies = [timed(call) for _ in range(CALLS)]
    record_latency(system, label, latencies, sum(latencies))


def generate(system: System, label: str, *command: str) -> None:
    printed = json.loads(capture(Path(LOAD).absolute(), *command))
    record_latency(system, label, printed["latencies"], printed["seconds"])
