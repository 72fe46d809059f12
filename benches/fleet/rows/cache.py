"""What a mount reads again of an unchanged, mapped file."""

import mmap
import time

from comparison import content
from comparison.content import MIB, expect
from launcher.processes import Failure
from launcher.usage import scrape

from ..bench import Bench
from ..dataset import FILES_PER_DIRECTORY, directory_name
from ..progress import phase
from ..report import Result

SIZE = 64 * MIB
METRICS_PORT = 23999
# More than the million inodes that the leader tracks.
SCANNED_FILES = 1_500_000
# The kernel does not reclaim locked pages, but a mount can still invalidate them.
MAP_LOCKED = 0x2000
# No event shows that a mount has kept its pages, so it gets this long to drop them.
WATCH_SECONDS = 3


def run(bench: Bench, result: Result) -> None:
    site = bench.large()
    cluster = site.cluster
    with bench.mounted(cluster) as writer:
        content.write(writer.point / "weights", SIZE)
    path = bench.mount(cluster, "--metrics", f"127.0.0.1:{METRICS_PORT}").point / "weights"
    with open(path, "rb") as file:
        pages = mmap.mmap(file.fileno(), SIZE, mmap.MAP_SHARED | MAP_LOCKED, mmap.PROT_READ)
    bench.cleanup.enter_context(pages)

    def read_so_far() -> float:
        for offset in range(0, SIZE, MIB):
            content.verify_piece(path, offset, MIB, pages[offset : offset + MIB])
        return scrape(METRICS_PORT)["heliofs_fuse_read_bytes_total"]

    totals = [read_so_far()]
    if totals[0] < SIZE:
        raise Failure("the mount's metric did not count the first read")

    def record(event: str) -> None:
        phase(f"Read again after {event}")
        # This returns only once the mount has reached the leader.
        (path.parent / f"cache-{len(totals)}").touch()
        time.sleep(WATCH_SECONDS)
        totals.append(read_so_far())
        result.figures[f"Bytes read again after {event}"] = totals[-1] - totals[-2]

    cluster.transfer()
    record("a leader transfer")
    cluster.kill(killed := cluster.leader())
    cluster.leader()
    cluster.start(killed)
    record("a leader's crash")
    (scanner,) = bench.library_clients(cluster, 1)
    directories = site.dataset.data[: SCANNED_FILES // FILES_PER_DIRECTORY]
    files = len(directories) * FILES_PER_DIRECTORY
    with bench.measure(cluster, result.costs, "List a file with its attributes", files):
        for name in map(directory_name, directories):
            found = scanner.call("count", f"data/{name}")
            expect(f"the number of files in {name}", found, FILES_PER_DIRECTORY)
    record(f"a scan of {files:,} files")
    tracked = cluster.metric(cluster.leader(), "interest_inodes")
    result.figures["Inodes that the leader tracks after the scan"] = tracked
    again = totals[-1] - totals[0]
    result.judge(again == 0, f"{again:,.0f} bytes of a file of {SIZE // MIB} MiB")
