"""Steps that several groups share."""

import os
import shutil
import statistics
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from launcher.processes import Failure

from ..systems import System

T = TypeVar("T")
R = TypeVar("R")


def parallel(threads: int, work: Callable[[T], R], items: Iterable[T]) -> list[R]:
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(work, items))


def sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def create_files(directory: Path, prefix: str, count: int) -> None:
    for number in range(count):
        os.close(os.open(f"{directory}/{prefix}{number}", os.O_CREAT | os.O_WRONLY))
    # Deferred operations count only once they are committed.
    sync_directory(directory)


def remove_tree(directory: Path, mount: Path) -> None:
    shutil.rmtree(directory)
    sync_directory(mount)


def timed(work: Callable[[], object]) -> float:
    start = time.monotonic()
    work()
    return time.monotonic() - start


def record_latency(system: System, label: str, latencies: list[float], seconds: float) -> None:
    """Records the operations that ran within `seconds`, and the nodes' peak memory so far."""
    system.servers.check()
    if len(latencies) < 2:
        raise Failure(f"{label}: only {len(latencies)} operations ran in {seconds:.0f} s")
    percentiles = statistics.quantiles(latencies, n=100, method="inclusive")
    system.samples[label] = {
        "median_ms": percentiles[49] * 1000,
        "p99_ms": percentiles[98] * 1000,
        "per_second": len(latencies) / seconds,
    }
    system.record_node_memory(label)
    print(f"    {percentiles[49] * 1000:7.2f} ms  {label}", flush=True)
