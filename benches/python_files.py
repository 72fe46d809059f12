"""The workloads of benches/python.py.

Usage: python_files.py VOLUME_URL GATEWAY_URL ROUNDS FILES MIB
"""

import multiprocessing
import random
import resource
import statistics
import sys
import time
from collections import defaultdict
from typing import Any

import fsspec  # type: ignore[import-not-found,import-untyped,unused-ignore]

ROUNDS, FILES, MIB = map(int, sys.argv[3:])
SYSTEMS = ("heliofs", "s3fs")
BLOCK = random.Random(0).randbytes(1 << 20)
SMALL = BLOCK[: 16 << 10]


def connect(system: str) -> tuple[Any, str]:
    if system == "heliofs":
        return fsspec.filesystem("helio"), f"{sys.argv[1]}/files"
    return fsspec.filesystem("s3", endpoint_url=sys.argv[2]), "files"


def one_by_one(fs: Any, path: str, writes: bool) -> int:
    for number in range(FILES):
        if writes:
            fs.pipe_file(f"{path}/{number}", SMALL)
        else:
            assert fs.cat_file(f"{path}/{number}") == SMALL
    return FILES


def batch(fs: Any, path: str, writes: bool) -> int:
    paths = [f"{path}/{number}" for number in range(FILES)]
    if writes:
        fs.pipe(dict.fromkeys(paths, SMALL))
    else:
        assert list(fs.cat(paths).values()) == [SMALL] * FILES
    return FILES


def stream(fs: Any, path: str, writes: bool) -> int:
    with fs.open(path, "wb" if writes else "rb") as file:
        for _ in range(MIB):
            if writes:
                file.write(BLOCK)
            else:
                assert file.read(len(BLOCK)) == BLOCK
    return MIB


WORKLOADS = {
    "16 KiB one by one, files/s": one_by_one,
    "16 KiB in one call, files/s": batch,
    f"{MIB} MiB, MiB/s": stream,
}


def measure(system: str, label: str, directory: str, writes: bool) -> tuple[float, int]:
    """The rate without the time to connect, and the peak resident memory in MiB."""
    fs, root = connect(system)
    fs.cat_file(f"{root}/ready")
    workload, began = WORKLOADS[label], time.monotonic()
    count = workload(fs, f"{root}/{directory}/{workload.__name__}", writes)
    rate = count / (time.monotonic() - began)
    return rate, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10


def prepare() -> None:
    fs, root = connect("s3fs")
    fs.mkdir(root)
    fs.pipe_file(f"{root}/ready", b"ready")


def main() -> None:
    results: dict[str, dict[str, list[tuple[float, int]]]] = defaultdict(lambda: defaultdict(list))
    # Forking from this small process starts a worker without disturbing a measurement.
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        pool.apply(prepare)
        for turn in range(ROUNDS):
            for label in WORKLOADS:
                for verb, writers in (("write", SYSTEMS), ("read", SYSTEMS[::-1])):
                    for system, writer in zip(SYSTEMS, writers, strict=True):
                        arguments = (system, label, f"{writer}-{turn}", verb == "write")
                        results[f"{verb} {label}"][system].append(pool.apply(measure, arguments))
    print(f"    {'median':36}{'heliofs':>9}{'s3fs':>9}{'ratio':>7}   peak MiB of the worker")
    for label, runs in results.items():
        ours, theirs = (statistics.median(rate for rate, _ in runs[it]) for it in SYSTEMS)
        peaks = " / ".join(str(max(peak for _, peak in runs[it])) for it in SYSTEMS)
        print(f"    {label:36}{ours:9.0f}{theirs:9.0f}{ours / theirs:7.1f}   {peaks}")


if __name__ == "__main__":
    main()
