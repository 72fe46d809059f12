"""One mount fills a directory quota in which all other clients log."""

import time

from comparison import content
from comparison.content import MIB

from ..bench import Bench
from ..report import Result
from ..tasks import each, looping
from ..worker import Worker, verify

QUOTA_MIB = 256
SHARE = 0.95
# Only mounts reserve space, and they return it unless they write again within a second.
MOUNT_SECONDS = 0.5
LIBRARY_SECONDS = 3


def run(bench: Bench, result: Result) -> None:
    cluster, settings = bench.small().cluster, bench.settings
    top = bench.mount(cluster).point / "quota"
    top.mkdir()
    cluster.command("quota", "set", top, "--capacity", f"{QUOTA_MIB}M")
    workers = [Worker(it, top.name, settings.seed) for it in bench.fleet(cluster)]
    each(Worker.prepare, workers)
    each(Worker.log, workers)

    def lines() -> int:
        return sum(it.logged.count("\n") for it in workers)

    written = 0
    with looping(result.errors) as loops:
        for number, worker in enumerate(workers):
            every = MOUNT_SECONDS if number < settings.mounts else LIBRARY_SECONDS
            loops.start(worker.log, every, first=worker.choice.random() * every)
        with bench.measure(cluster, result.costs, "Log a line") as cost:
            before = lines()
            time.sleep(2 * LIBRARY_SECONDS)
            cost.count = lines() - before
        # Beyond the target, the loggers would rightly fail too.
        try:
            while written < SHARE * QUOTA_MIB:
                content.write(top / f"fill-{written}", 4 * MIB)
                written += 4
        except OSError as error:
            result.errors.append(f"the writer failed after {written} MiB: {error}")
        time.sleep(LIBRARY_SECONDS)
    share = result.figures["Share that the writer stored"] = written / QUOTA_MIB
    loggers = f"{settings.clients:,} library clients and {settings.mounts} mounts"
    result.judge(share >= SHARE, f"{share:.1%} of {QUOTA_MIB} MiB stored beside {loggers}")
    verify(workers, bench.library_clients(cluster, 4))
    top = bench.mount(cluster).point / top.name
    for number in range(0, written, 4):
        content.verify(top / f"fill-{number}", 4 * MIB)
