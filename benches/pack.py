"""`make bench ONLY=pack`: the bucket requests that small files cost with heliofs and with JuiceFS.

Files of 16 KiB are written through one mount, and read back cold in the order of the directory.
Both systems use the same S3 server, which counts the requests itself.
"""

import sys
import time
from pathlib import Path

from launcher import juicefs, mounts
from launcher.processes import Failure, Servers, exit_with, fetch
from testbed import REDIS_URL, format_juicefs, format_volume, start_cluster, step

SIZE = 16 << 10
METRICS_PORT = 9100


def requests(method: str) -> int:
    lines = fetch(METRICS_PORT, "/metrics").splitlines()
    totals = (it for it in lines if it.startswith("SeaweedFS_s3_request_total"))
    return sum(int(float(it.split()[-1])) for it in totals if f'type="{method}"' in it)


def content(number: int) -> bytes:
    return number.to_bytes(8, "little") * (SIZE // 8)


def write(directory: Path, files: int) -> None:
    for number in range(files):
        with open(f"{directory}/f{number:06}", "wb", buffering=0) as file:
            file.write(content(number))


def read(directory: Path, files: int) -> None:
    names = sorted(it.name for it in directory.iterdir())
    if len(names) != files:
        raise Failure(f"{directory} has {len(names)} files instead of {files}")
    for name in names:
        with open(f"{directory}/{name}", "rb", buffering=0) as file:
            if file.read() != content(int(name[1:])):
                raise Failure(f"{directory}/{name} has the wrong content")


def measure(servers: Servers, system: str, program: str, volume: list[str], files: int) -> None:
    found = []
    for verb, work, method in ("wrote", write, "PUT"), ("read", read, "GET"):
        point = Path(f"{system}-{work.__name__}").absolute()
        mounts.mount(servers, program, volume, point)
        before = requests(method)
        if work is write:
            (point / "files").mkdir()
        began = time.monotonic()
        work(point / "files", files)
        rate, count = files / (time.monotonic() - began), requests(method) - before
        mounts.unmount(servers, point)
        if work is write:
            # Only the unmount has stored everything.
            count = requests(method) - before
        share = f"one {method} per {files // max(count, 1)} files ({count})"
        found.append(f"{verb} {rate:.0f} files/s, {share}")
    print(f"    {system}: {'; '.join(found)}")


def main(program: str, files: int, node_flags: list[str]) -> None:
    step("starting S3, three metadata nodes and Redis (appendfsync always)")
    metrics = (f"-metricsPort={METRICS_PORT}", "-metricsIp=127.0.0.1")
    cluster = start_cluster(program, node_flags, *metrics)
    servers = cluster.servers
    format_volume(cluster, "--trash-days=0", "--no-backup")
    format_juicefs(servers)
    step(f"{files} files of {SIZE >> 10} KiB, requests as the S3 server counts them")
    measure(servers, "heliofs", program, ["--deferred", cluster.volume], files)
    measure(servers, "juicefs", str(juicefs.PROGRAM), ["--no-usage-report", REDIS_URL], files)
    print("    goals of heliofs: one PUT per 100 files, one GET per 50")


if __name__ == "__main__":
    exit_with(lambda: main(sys.argv[1], int(sys.argv[2]), sys.argv[3:]))
