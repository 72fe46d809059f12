"""`make bench ONLY=backup`: what a backup costs, and how fast it recovers.

The cost is the create rate on two volumes of one cluster, with and without a backup, in alternating
rounds. The recovery is the time and peak memory of `backup recover` into wiped nodes, for a quarter
of the files and for all.
"""

import json
import os
import shutil
import statistics
import sys
import time
from pathlib import Path

from launcher.cluster import Cluster
from launcher.processes import Failure, capture, exit_with, run
from launcher.usage import cpu_seconds, memory_mib
from testbed import S3_URL, format_volume, load_flags, settle, start_cluster, step

RECOVERY_BUCKET = f"{S3_URL}/recovery"


def create(cluster: Cluster, load: str, volume: str, directory: str, files: int) -> float:
    """Returns the creates per second."""
    place = (*load_flags(cluster, volume), "--root", directory)
    return float(json.loads(capture(load, "inodes", *place, "--inodes", files))["per_second"])


def cost(cluster: Cluster, load: str, rounds: int, files: int) -> None:
    step(f"cost: {rounds} rounds of {files} creates")
    bucket = ("--storage=s3", f"--bucket={S3_URL}/cost")
    cluster.command("format", cluster.url, "with", *bucket)
    cluster.command("format", cluster.url, "without", *bucket, "--no-backup")
    pids = [it.pid for it in cluster.servers.running.values()]
    rates: dict[str, list[float]] = {"with": [], "without": []}
    cpu = dict.fromkeys(rates, 0.0)
    for turn in range(1, rounds + 1):
        for volume in rates if turn % 2 else reversed(rates):
            before = cpu_seconds(pids)
            rates[volume].append(create(cluster, load, volume, f"round-{turn}", files))
            if volume == "with":
                # The end of the log is uploaded after the round, and counts too.
                cluster.command("backup", "mark", f"{cluster.url}/with", f"round-{turn}")
            settle()
            cpu[volume] += cpu_seconds(pids) - before
    backed_up, plain = map(statistics.harmonic_mean, rates.values())
    costs = [100 * (1 - one / other) for one, other in zip(*rates.values(), strict=True)]
    low, median, high = statistics.quantiles(costs)
    quartiles = f"with quartiles of {low:.1f}% and {high:.1f}%"
    print(f"    creates/s over all rounds: {backed_up:.0f} with a backup, {plain:.0f} without")
    print(f"    cost: {median:.1f}% in the median pair, {quartiles} (goal: under 5%)")
    print(f"    CPU time of the nodes and the S3 server: {cpu['with'] / cpu['without'] - 1:+.1%}")


def wipe(cluster: Cluster) -> None:
    cluster.close()
    for node in cluster.ports:
        shutil.rmtree(cluster.data_dir(node))
    cluster.form()


def recover(cluster: Cluster, files: int) -> None:
    command = [cluster.program, "backup", "recover", cluster.url, RECOVERY_BUCKET, "--json"]
    began = time.monotonic()
    with open("recovered.json", "wb") as out, open("recover.log", "ab") as log:
        streams = [(os.POSIX_SPAWN_DUP2, out.fileno(), 1), (os.POSIX_SPAWN_DUP2, log.fileno(), 2)]
        pid = os.posix_spawn(cluster.program, command, os.environ, file_actions=streams)
    # Only wait4 reports the peak memory of one child. That of all children includes the old nodes.
    _, status, usage = os.wait4(pid, 0)
    seconds = time.monotonic() - began
    if status:
        raise Failure(f"`backup recover` failed: {Path('recover.log').read_text().strip()}")
    inodes = json.loads(Path("recovered.json").read_text())["recovered"][0]["inodes"]
    if inodes <= files:
        raise Failure(f"only {inodes} files were recovered")
    print(f"    {seconds:.1f} s (goal: 60 s for a million files)")
    print(f"    the command: at most {usage.ru_maxrss >> 10} MiB (goal: 512 MiB)")
    for node, process in cluster.nodes.items():
        peak = memory_mib(process.pid, "VmHWM")
        print(f"    node {node}: at most {peak:.0f} MiB (goal: 512 MiB)")


def main(program: str, load: str, rounds: str, files: str, inodes: str, *node_flags: str) -> None:
    cluster = start_cluster(program, node_flags)
    cost(cluster, load, int(rounds), int(files))
    wipe(cluster)
    format_volume(cluster, bucket=RECOVERY_BUCKET)
    quarter = int(inodes) // 4
    for have, total in (0, quarter), (quarter, int(inodes)):
        step(f"recovering {total} files")
        create(cluster, load, "vol", f"tree-{total}", total - have)
        cluster.command("backup", "mark", cluster.volume, f"files-{total}")
        for line in run(program, "backup", "status", cluster.volume).splitlines():
            if "backup size" in line:
                print(f"    {line}")
        wipe(cluster)
        settle()
        recover(cluster, total)


if __name__ == "__main__":
    exit_with(lambda: main(*sys.argv[1:]))
