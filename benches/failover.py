"""`make bench ONLY=failover`: how long creates stand still when the leader is killed or frozen.

A frozen leader is what a machine looks like that has lost its power or its network. In the last,
calm phase, four busy processes run beside the nodes, and must not cause an election.
"""

import json
import signal
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from launcher import mounts
from launcher.cluster import Cluster
from launcher.processes import Failure, capture


def creating(load: str, point: Path, event: Callable[[], object]) -> Any:
    """Four threads create files during the event. Returns their longest gap and their counts."""
    (stop := Path("stop")).unlink(missing_ok=True)
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(capture, load, "gap", "--directory", point, "--until", stop, "--label=")
        try:
            event()
        finally:
            stop.touch()
    found = json.loads(job.result())
    print(f"    gap {found['gap_ms']:.0f} ms, {found['created']} creates, {found['errors']} errors")
    return found


def strike(cluster: Cluster, victim: int, number: signal.Signals) -> None:
    time.sleep(2)
    cluster.nodes[victim].send_signal(number)
    time.sleep(5)


def main(program: str, load: str, rounds: int, calm_seconds: int, node_flags: list[str]) -> None:
    point, bucket = Path("mnt").absolute(), Path("bucket").absolute()
    cluster = Cluster(program, "node", (7001, 7002, 7003), node_flags)
    cluster.form()
    cluster.command("format", cluster.volume, "--storage=file", "--bucket", bucket)
    mounts.mount(cluster.servers, program, [cluster.volume], point)
    errors = 0
    kinds = ("killed", signal.SIGKILL, rounds), ("frozen", signal.SIGSTOP, rounds // 2)
    for label, number, count in kinds:
        gaps = []
        for _ in range(count):
            cluster.catch_up()
            victim = cluster.leader()
            found = creating(load, point, partial(strike, cluster, victim, number))
            gaps.append(found["gap_ms"])
            errors += found["errors"]
            cluster.kill(victim)
            cluster.start(victim)
        if gaps:
            median = statistics.median(gaps)
            print(f"leader {label}: p50 {median:.0f} ms, max {max(gaps):.0f} ms of {count} rounds")
    print("goal: a p50 of at most 1000 ms for a killed leader")
    if errors:
        raise Failure(f"the programs saw {errors} errors")
    if calm_seconds:
        cluster.catch_up()
        term = cluster.status()["term"]
        busy = ("stress-ng", "--quiet", "--cpu", 4, "--timeout", calm_seconds)
        creating(load, point, partial(capture, *busy))
        if cluster.status()["term"] != term:
            raise Failure("there was an election without a reason")
        print(f"no election in {calm_seconds} s beside four busy processes")
    mounts.unmount(cluster.servers, point)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), sys.argv[5:])
