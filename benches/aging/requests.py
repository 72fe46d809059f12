"""Counts the bucket requests of quiet volumes with default settings, and scales them to a month."""

import sys
import time
from collections.abc import Callable
from random import Random

from fleet.cluster import Cluster
from fleet.tasks import looping
from launcher.processes import Failure, run
from launcher.s3 import counters, start_memory_bucket

from . import programs
from .site import Mount

MINUTES_PER_MONTH = 30 * 24 * 60
FIRST_BUCKET_PORT = 9000
# The first compaction and checkpoint are not part of the steady state.
WARM_UP_SECONDS = 120


def main(program: str, minutes: int) -> None:
    cluster, random = Cluster(program, "source", 7000), Random(1)
    url = f"helio://{cluster.address(1)}"
    ports = dict(zip(("idle", "log", "database"), range(FIRST_BUCKET_PORT, sys.maxsize)))
    mounts = {}
    for name, port in ports.items():
        bucket = start_memory_bucket(cluster.servers, port, 0, 0, 1000)
        run(program, "format", url, name, "--storage", "s3", "--bucket", f"{bucket}/bench")
        mounts[name] = Mount(program, f"{url}/{name}").path
    programs.create_database(mounts["database"] / "database", random)
    errors: list[str] = []
    with looping(errors) as loops, open(mounts["log"] / "log", "ab", 0) as log:
        steps: list[Callable[[], object]] = [
            lambda: log.write(random.randbytes(programs.LINE_BYTES)),
            lambda: programs.update_database(mounts["database"] / "database", random, 1),
        ]
        for step in steps:
            loops.start(step, every=1)
        time.sleep(WARM_UP_SECONDS)
        before = {name: counters(port) for name, port in ports.items()}
        time.sleep(60 * minutes)
        after = {name: counters(port) for name, port in ports.items()}
        if errors:
            raise Failure(errors[0])
    for name, counted in after.items():
        each = (
            f"{key} {(count - before[name].get(key, 0)) * MINUTES_PER_MONTH // minutes:,}"
            for key, count in sorted(counted.items())
        )
        print(f"{name}, in 30 days: {'; '.join(each)}")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
