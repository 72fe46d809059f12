"""`make bench ONLY=handoff`: how long programs wait while a mount is upgraded or recovers.

It uses three nodes and SeaweedFS. Each round reports the longest single operation.
"""

import itertools
import os
import signal
import statistics
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from launcher import mounts, s3
from launcher.cluster import Cluster

Operation = Callable[[], object]
MOUNT = Path("mnt").absolute()
SIZE = 1 << 16
NUMBERS = itertools.count()


def read() -> None:
    """statfs is never cached, so the reader notices every pause."""
    os.statvfs(MOUNT)
    assert len((MOUNT / "read").read_bytes()) == SIZE


def write() -> None:
    (MOUNT / f"written/{next(NUMBERS) % 1000}").write_bytes(os.urandom(SIZE))


def crash(worker: int) -> None:
    os.kill(worker, signal.SIGKILL)
    os.statvfs(MOUNT)


def longest_wait(operations: list[Operation], event: Operation) -> float:
    """In milliseconds, from shortly before the event until its caches have been filled again."""
    stop = threading.Event()

    def probe(operation: Operation) -> float:
        longest = 0.0
        while not stop.wait(0.005):
            began = time.monotonic()
            operation()
            longest = max(longest, time.monotonic() - began)
        return longest

    with ThreadPoolExecutor(len(operations)) as pool:
        probes = [pool.submit(probe, operation) for operation in operations]
        try:
            time.sleep(0.2)
            event()
            time.sleep(0.3)
        finally:
            stop.set()
        return 1000 * max(it.result() for it in probes)


def report(label: str, waits: list[float]) -> None:
    print(f"    {label:44} median {statistics.median(waits):6.0f} ms, max {max(waits):6.0f} ms")


def main(program: str, rounds: int, node_flags: list[str]) -> None:
    cluster = Cluster(program, "node", (7001, 7002, 7003), node_flags)
    cluster.form()
    bucket = f"{s3.start_seaweedfs(cluster.servers, 9000)}/bench"
    cluster.command("format", cluster.volume, "--storage=s3", "--bucket", bucket)
    mounts.mount(cluster.servers, program, [cluster.volume], MOUNT)
    (MOUNT / "written").mkdir()
    with open(MOUNT / "read", "wb", buffering=0) as file:
        file.write(os.urandom(SIZE))
        os.fsync(file)

    def upgrade() -> int:
        return int(cluster.command("upgrade", MOUNT)["upgraded"][0]["worker_pid"])

    kinds: dict[str, list[Operation]] = {"a reader": [read], "a reader and a writer": [read, write]}
    for label, operations in kinds.items():
        nothing = partial(time.sleep, 1.3)
        report(f"{label}, no upgrade", [longest_wait(operations, nothing) for _ in range(3)])
        report(f"{label}, upgrade", [longest_wait(operations, upgrade) for _ in range(rounds)])
    # A keeper gives up at the fifth crash within a minute. Each upgrade gives the worker's PID.
    crashes = range(min(rounds, 4))
    report("a reader, crash", [longest_wait([read], partial(crash, upgrade())) for _ in crashes])
    print("    goal: a median below 200 ms for upgrades")
    mounts.unmount(cluster.servers, MOUNT)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3:])
