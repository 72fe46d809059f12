"""Compaction, the metadata check and the removal of a tree in a large volume."""

import os
import re
import statistics
import time
from pathlib import Path

from comparison import content
from comparison.content import MIB, expect
from launcher.processes import Failure, Servers
from launcher.usage import memory_mib

from ..bench import Bench, Site
from ..cluster import Cluster
from ..dataset import FILES_PER_DIRECTORY
from ..meter import Cost
from ..report import Result

COMPACTIONS = 5
# A few milliseconds are noisy, and the large volume has 200 times the files.
COMPACTION_RATIO_MAX = 2
CHECKED_PER_SECOND = 20_000_000 / 300
REMOVED_PER_SECOND = 20_000
# A row gives up after this multiple of its target time, and a little more for small scales.
PATIENCE = 2
SPARE_SECONDS = 20


def compact(bench: Bench, result: Result) -> None:
    sites = bench.small(), bench.large()
    small, large = (compaction_cpu(bench, site, result) for site in sites)
    result.judge(
        large <= COMPACTION_RATIO_MAX * small,
        f"{small * 1e3:.1f} ms of leader CPU at {sites[0].dataset.files:,} files, "
        f"{large * 1e3:.1f} ms at {sites[1].dataset.files:,}",
    )


def compaction_cpu(bench: Bench, site: Site, result: Result) -> float:
    cluster, files = site.cluster, f"{site.dataset.files:,} files"
    cluster.settle()
    leader, names = cluster.leader(), [f"sparse-{it}" for it in range(COMPACTIONS)]
    costs: list[Cost] = []
    rounds = []
    for name in names:
        with bench.mounted(cluster, "--no-bgjob") as mount:
            content.write(mount.point / name, 4 * MIB)
            os.truncate(mount.point / name, 2 * MIB)
        before = cluster.metric(leader, "read_index_seconds_count")
        with bench.measure(cluster, costs, f"Compact a segment among {files}", 1):
            done = cluster.command("compact", cluster.volume)
        rounds.append(cluster.metric(leader, "read_index_seconds_count") - before)
        expect("what was compacted", (done["segments"], done["moved_bytes"]), (1, 2 * MIB))
    with bench.mounted(cluster, "--no-bgjob") as mount:
        for name in names:
            content.verify(mount.point / name, 2 * MIB)
    median = sorted(costs, key=Cost.leader_cpu)[COMPACTIONS // 2]
    result.costs.append(median)
    result.figures[f"Quorum rounds at {files}"] = statistics.median(rounds)
    return median.leader_cpu()


def fsck(bench: Bench, result: Result) -> None:
    site = bench.large()
    cluster, files = site.cluster, site.dataset.files
    target = files / CHECKED_PER_SECOND
    for node in cluster.nodes.values():
        Path(f"/proc/{node.pid}/clear_refs").write_text("5")  # Resets the peak.
    command, command_mib = Servers(), 0.0
    with bench.measure(cluster, result.costs, "Check a file", files) as cost:
        process = command.start("fsck", cluster.program, "fsck", cluster.volume, "--level", "meta")
        bench.cleanup.callback(process.wait)
        bench.cleanup.callback(process.kill)
        began = time.monotonic()
        while process.poll() is None:
            if (waited := time.monotonic() - began) > PATIENCE * target + SPARE_SECONDS:
                raise Failure(f"fsck of {files:,} files was still running after {waited:.0f} s")
            # A process that has just exited has no such line.
            for kib in re.findall(
                r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()
            ):
                command_mib = int(kib) / 1024
            time.sleep(0.05)
    if process.returncode:
        command.check()
    node_mib = max(memory_mib(it.pid, "VmHWM") for it in cluster.nodes.values())
    result.figures = {"Peak of a node, MiB": node_mib, "Peak of the command, MiB": command_mib}
    mib = node_mib + command_mib
    measured = f"{files:,} files in {cost.seconds:.1f} s and {mib:.0f} MiB"
    result.judge(cost.seconds <= target and mib <= 1024, measured)


def rmr(bench: Bench, result: Result) -> None:
    site = bench.large()
    remove(bench, result, site.cluster, "old", len(site.dataset.old))


def rmr_single(bench: Bench, result: Result) -> None:
    site = bench.single()
    remove(bench, result, site.cluster, "data", len(site.dataset.data))


def remove(bench: Bench, result: Result, cluster: Cluster, top: str, directories: int) -> None:
    files = directories * FILES_PER_DIRECTORY
    inodes = files + directories + 1
    cluster.settle()
    point = bench.mount(cluster, "--no-bgjob").point
    before, names = cluster.used("inodes"), set(os.listdir(point))
    nodes = "three nodes" if cluster.has_followers else "one node"
    # Every node does all the work, and they share the cores.
    patience = PATIENCE * len(cluster.nodes)
    deadline = time.monotonic() + patience * files / REMOVED_PER_SECOND + SPARE_SECONDS
    with bench.measure(cluster, result.costs, f"Remove a file, {nodes}") as cost:
        cluster.command("rmr", cluster.volume, f"/{top}")
        while (freed := before - cluster.used("inodes")) < inodes and time.monotonic() < deadline:
            # Each poll starts a process, so they are rare until the end is near.
            time.sleep(max(0.1, (inodes - freed) / REMOVED_PER_SECOND / 2))
    cost.count = min(freed, files)
    rate = result.figures["Files per second"] = cost.count / cost.seconds
    measured = f"{rate:,.0f} files/s, with {cost.count:,} of {files:,} freed"
    result.judge(freed >= inodes and rate >= REMOVED_PER_SECOND, measured)
    expect("the number of other inodes that were freed", max(0, freed - inodes), 0)
    expect("the root directory", set(os.listdir(point)), names - {top})
    if freed >= inodes:
        cluster.verify_replicas()
