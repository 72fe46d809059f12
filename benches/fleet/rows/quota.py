"""One mount fills a directory quota in which all other clients log."""

import math
from collections.abc import Callable

from comparison import content
from comparison.content import MIB
from launcher.processes import until

from ..bench import Bench
from ..progress import phase
from ..report import Result
from ..tasks import each, looping
from ..worker import Worker, prepare, verify

QUOTA_MIB = 256
SHARE = 0.95
# A close that waits for its commit may have reserved nothing, and then shows nothing.
RESERVING_SHARE_MIN = 0.9
FILE_MIB_MIN = 4
FILE_MIB_MAX = 32


def run(bench: Bench, result: Result) -> None:
    cluster, settings = bench.empty(), bench.settings
    top = bench.mount(cluster).point / "quota"
    top.mkdir()
    cluster.command("quota", "set", top, "--capacity", f"{QUOTA_MIB}M")
    workers = [Worker(it, top.name, settings.seed) for it in bench.fleet(cluster, "deferring")]
    libraries = workers[settings.mounts :]
    periods = [settings.load["mount_log_seconds"]] * settings.mounts
    periods += [settings.load["library_log_seconds"]] * len(libraries)
    result.figures["Lines per second, offered"] = sum(1 / it for it in periods)
    at_once = settings.busy(len(workers))
    prepare(workers, at_once)

    def lines() -> int:
        return sum(it.lines for it in workers)

    def await_logging(is_done: Callable[[], bool]) -> None:
        until(lambda: bool(result.errors) or is_done(), "the clients to log", 120 + max(periods))

    files: dict[str, int] = {}
    with looping(result.errors) as loops:
        phase("Wait for the first line of each client")
        for worker, every in zip(workers, periods, strict=True):
            loops.start(worker.log, every, first=worker.choice.random() * every)
        await_logging(lambda: all(it.lines for it in workers))
        with bench.measure(cluster, result.costs, "Log a line") as cost:
            before = lines()
            await_logging(lambda: lines() >= before + len(workers) // 2)
            cost.count = lines() - before
        result.figures["Lines per second, completed"] = cost.count / cost.seconds
        logs_mib = cluster.used("bytes") / MIB
        deferred = {it: it.deferred_lines for it in libraries}
        written = 0
        # Beyond the target, the loggers would rightly fail too.
        try:
            while (left := math.ceil(SHARE * QUOTA_MIB - logs_mib - written)) > 0:
                phase(f"Fill the quota: {left} MiB left")
                # Each file takes several round trips, which queue behind those of all loggers.
                size = min(left, FILE_MIB_MAX, max(FILE_MIB_MIN, left // 2))
                content.write(top / f"fill-{written}", size * MIB)
                files[f"fill-{written}"] = size * MIB
                written += size
        except OSError as error:
            result.errors.append(f"the writer failed after {written} MiB: {error}")
    phase("Log a line from each client after the fill")
    each(Worker.log, workers, at_once)
    share = (logs_mib + written) / QUOTA_MIB
    reserving = sum(it.deferred_lines > deferred[it] for it in libraries)
    result.figures |= {
        "Stored by the writer, MiB": written,
        "Stored by the loggers, MiB": logs_mib,
        "Closes of library clients": sum(it.lines for it in libraries),
        "Of those, acknowledged under a reservation": sum(it.deferred_lines for it in libraries),
    }
    result.judge(
        share >= SHARE and reserving >= RESERVING_SHARE_MIN * len(libraries),
        f"{share:.1%} of {QUOTA_MIB} MiB stored with {settings.mounts} mounts and "
        f"{len(libraries):,} library clients, of which {reserving:,} reserved space",
    )
    verify(workers, bench.library_clients(cluster, 16))
    top = bench.mount(cluster).point / top.name
    for name, size in files.items():
        content.verify(top / name, size)
