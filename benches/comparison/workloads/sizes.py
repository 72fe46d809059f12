"""The group `sizes`: the latency of writing and syncing a new file, inline and with an upload."""

import time
from functools import partial
from pathlib import Path

from ..content import write
from ..systems import System
from .steps import parallel, record_latency, timed

SIZES_KIB = (8, 16, 32, 64, 128, 256)
# The files of one size fit into the default burst of inline data.
FILES = 50


def run(system: System) -> None:
    written: dict[Path, int] = {}
    for inline_max in ("256K", "0"):
        mount = system.mount("--inline-max", inline_max)
        for kib in SIZES_KIB:
            directory = mount / f"{inline_max}-{kib}"
            directory.mkdir()
            paths = [directory / f"file{number}" for number in range(FILES)]
            system.pause()
            start = time.monotonic()
            latencies = [timed(partial(write, path, kib << 10)) for path in paths]
            label = f"write and fsync {kib} KiB, --inline-max {inline_max}"
            record_latency(system, label, latencies, time.monotonic() - start)
            written.update({path.relative_to(mount): kib << 10 for path in paths})
    reader = system.mount()
    parallel(16, lambda name: system.verify(reader / name, written[name]), written)
