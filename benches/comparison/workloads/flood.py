"""The group `flood`: one mount's metadata latency while another syncs small files at full speed."""

import itertools
import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from ..content import write
from ..systems import System
from .steps import parallel, record_latency, timed

THREADS = 16
SIZES_KIB = (2, 16, 128)
# The start has a row of its own, because the cluster allows a burst before it limits the rate.
START_SECONDS = 5
SECONDS = 10
# Without a pause, most samples would come from the moments in which operations are fast.
PROBE_PAUSE_SECONDS = 0.01


def run(system: System) -> None:
    writer, other = system.mount(), system.mount(*system.waiting_options)
    (other / "probe").mkdir()
    names = (other / f"probe/{number}" for number in itertools.count())

    def probe(label: str, seconds: int) -> None:
        latencies, end = [], time.monotonic() + seconds
        while time.monotonic() < end:
            latencies.append(timed(next(names).mkdir))
            time.sleep(PROBE_PAUSE_SECONDS)
        record_latency(system, label, latencies, seconds)

    system.pause()
    probe("committed mkdir, alone", SECONDS)
    # In this process, the probe would wait for the flood's threads to release Python's lock.
    # A forked process has the same file content as this one.
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        for kib in SIZES_KIB:
            directory = writer / f"flood{kib}"
            directory.mkdir()
            system.pause()
            flooding = process.submit(flood, directory, kib << 10)
            probe(f"committed mkdir, start of a flood of {kib} KiB", START_SECONDS)
            probe(f"committed mkdir, sustained flood of {kib} KiB", SECONDS)
            label = f"the flood: write and fsync {kib} KiB, {THREADS} threads"
            record_latency(system, label, flooding.result(), SECONDS)
    for kib in SIZES_KIB:
        sample = sorted((other / f"flood{kib}").glob("*/*"))[::20]
        parallel(THREADS, partial(system.verify, size=kib << 10), sample)


def flood(directory: Path, size: int) -> list[float]:
    """Returns the latency of each file that was written after the start."""
    sustained = time.monotonic() + START_SECONDS

    def write_files(thread: int) -> list[float]:
        own = directory / str(thread)
        own.mkdir()
        latencies, numbers = [], itertools.count()
        while (now := time.monotonic()) < sustained + SECONDS:
            latency = timed(partial(write, own / f"{thread}-{next(numbers)}", size))
            if now >= sustained:
                latencies.append(latency)
        return latencies

    return list(itertools.chain(*parallel(THREADS, write_files, range(THREADS))))
