"""The group `commits`: one commit beside its limit, and the rate of commits beside etcd."""

import json
import os
from collections.abc import Callable
from pathlib import Path

from launcher.processes import capture

from ..settings import LOAD
from ..systems import Etcd, Heliofs, System
from . import slow_disk
from .steps import record_latency, timed

CALLS = 3000
SLOW_CALLS = 500
CLIENTS = (1, 16, 256)

COMMIT = "one commit through a mount"
FUSE = "FUSE round trip"
LOOPBACK = "loopback round trip"
APPEND = "synced append"
SLOW = f"with disk writes of {slow_disk.WRITE_MS} ms"
# How many of each a commit needs: it goes to the leader, and from there to a follower's disk.
LIMIT = {FUSE: 1, LOOPBACK: 2, APPEND: 1}


def run(system: System) -> None:
    if isinstance(system, Heliofs):
        measure_commit(system, COMMIT, system.mount(*system.waiting_options), CALLS)
        Path("token").touch(0o600)
        Path("token").write_text(os.environ["HELIOFS_TOKEN"])
        target = ("--url", system.url, "--volume", "vol", "--token-file", "token")
        measure_rates(system, "commits", *target)
        for node in range(1, system.conditions.nodes + 1):
            slow_disk.mount(system, Path(f"control-{node}").absolute())
        mount = system.mount_control(*system.waiting_options)
        measure_commit(system, f"one commit {SLOW}", mount, SLOW_CALLS)
    elif isinstance(system, Etcd):
        measure_rates(system, "etcd-commits", "--url", f"http://{system.cluster.leader()}")
    else:
        measure_limits(system)


def measure_commit(system: System, label: str, mount: Path, calls: int) -> None:
    (mount / "file").touch()
    with open(mount / "file") as file:
        repeat(system, label, lambda: os.utime(file.fileno()), calls)


def measure_rates(system: System, *command: str) -> None:
    for clients in CLIENTS:
        label = f"commits of {clients} client{'s' * (clients > 1)}"
        generate(system, label, *command, "--clients", str(clients))


def measure_limits(system: System) -> None:
    directory = os.open(system.mount(), os.O_RDONLY)
    repeat(system, FUSE, lambda: os.fstatvfs(directory))
    os.close(directory)
    generate(system, LOOPBACK, "loopback")
    measure_syncs(system, "{}", Path("log"), CALLS)
    slow_disk.mount(system, Path("slow").absolute())
    measure_syncs(system, f"{{}} {SLOW}", Path("slow/log"), SLOW_CALLS)


def measure_syncs(system: System, label: str, path: Path, calls: int) -> None:
    with open(path, "xb", buffering=0) as log:

        def write() -> None:
            log.write(bytes(128))
            os.fdatasync(log)

        repeat(system, label.format(APPEND), write, calls)
        log.seek(0)
        repeat(system, label.format("synced overwrite"), write, calls)


def repeat(system: System, label: str, call: Callable[[], object], calls: int = CALLS) -> None:
    latencies = [timed(call) for _ in range(calls)]
    record_latency(system, label, latencies, sum(latencies))


def generate(system: System, label: str, *command: str) -> None:
    printed = json.loads(capture(Path(LOAD).absolute(), *command))
    record_latency(system, label, printed["latencies"], printed["seconds"])
