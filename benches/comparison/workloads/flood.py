"""The group `flood`: metadata latency and node memory while a mount syncs small files nonstop."""

import itertools
import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from launcher.usage import memory_mib, scrape

from ..content import MIB, write
from ..systems import METRICS_PORTS, System
from .steps import parallel, record_latency, timed

THREADS = 16
SIZES_KIB = (2, 16, 128)
# The start has a row of its own, because the cluster allows a burst before it limits the rate.
START_SECONDS = 5
SECONDS = 10
# Without a pause, most samples would come from the moments in which operations are fast.
PROBE_PAUSE_SECONDS = 0.005
LONG_FLOOD_SAMPLES = 4


def run(system: System) -> None:
    writer, other = system.mount(), system.mount(*system.waiting_options)
    # The control shows how much of a delay comes from the shared cores and disk alone.
    control = system.mount_control(*system.waiting_options)
    probed = {"": other / "probe", " (control)": control / "probe"}
    for parent in probed.values():
        parent.mkdir()
    names = map(str, itertools.count())

    def probe(label: str, seconds: int) -> None:
        latencies: dict[str, list[float]] = {suffix: [] for suffix in probed}
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for suffix, parent in probed.items():
                latencies[suffix].append(timed((parent / next(names)).mkdir))
                time.sleep(PROBE_PAUSE_SECONDS)
        for suffix, samples in latencies.items():
            record_latency(system, label + suffix, samples, seconds)

    system.pause()
    probe("committed mkdir, alone", SECONDS)
    # In this process, the probe would wait for the flood's threads to release Python's lock.
    # A forked process has the same file content as this one.
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        for kib in SIZES_KIB:
            directory = writer / f"flood{kib}"
            directory.mkdir()
            system.pause()
            flooding = process.submit(flood, directory, kib << 10, START_SECONDS, SECONDS)
            probe(f"committed mkdir, start of a flood of {kib} KiB", START_SECONDS)
            probe(f"committed mkdir, sustained flood of {kib} KiB", SECONDS)
            label = f"the flood: write and fsync {kib} KiB, {THREADS} threads"
            record_latency(system, label, flooding.result(), SECONDS)
    for kib in SIZES_KIB:
        verify_sample(system, other / f"flood{kib}", kib << 10)
    long_flood(system, writer, other)


def long_flood(system: System, writer: Path, other: Path) -> None:
    """Samples the nodes' memory. No other mount is active, so the flood is not paced."""
    kib, seconds = max(SIZES_KIB), system.conditions.flood_seconds / LONG_FLOOD_SAMPLES
    names = [f"long{number}" for number in range(LONG_FLOOD_SAMPLES)]
    files, before = 0, inline_bytes(system)
    for number, name in enumerate(names, 1):
        (writer / name).mkdir()
        files += len(flood(writer / name, kib << 10, 0, seconds))
        system.servers.check()
        resident = max(memory_mib(pid, "VmRSS") for pid in system.node_pids())
        inline = (inline_bytes(system) - before) / MIB
        label = f"write and fsync {kib} KiB, after {number * seconds:g} s"
        system.samples[label] = {"files": files, "inline_mib": inline, "node_mib": resident}
        system.record_node_memory(label)
        print(f"    {resident:6.0f} MiB  {label}", flush=True)
    for name in names:
        verify_sample(system, other / name, kib << 10)


def inline_bytes(system: System) -> float:
    """Sums all nodes, because each counts only while it leads. Older builds have no such metric."""
    ports = list(METRICS_PORTS.values())[: system.conditions.nodes]
    return sum(scrape(it).get("heliofs_meta_inline_spent_bytes_total", 0) for it in ports)


def verify_sample(system: System, directory: Path, size: int) -> None:
    sample = sorted(directory.glob("*/*"))[::20]
    parallel(THREADS, partial(system.verify, size=size), sample)


def flood(directory: Path, size: int, start_seconds: float, seconds: float) -> list[float]:
    """Returns the latency of each file that was written after the start."""
    sustained = time.monotonic() + start_seconds

    def write_files(thread: int) -> list[float]:
        own = directory / str(thread)
        own.mkdir()
        latencies, numbers = [], itertools.count()
        while (now := time.monotonic()) < sustained + seconds:
            latency = timed(partial(write, own / f"{thread}-{next(numbers)}", size))
            if now >= sustained:
                latencies.append(latency)
        return latencies

    return list(itertools.chain(*parallel(THREADS, write_files, range(THREADS))))
