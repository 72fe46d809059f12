"""One mount fills a directory quota in which all other clients log."""

from comparison import content
from comparison.content import MIB

from ..bench import Bench
from ..report import Result
from ..tasks import each, looping, until
from ..worker import Worker, verify

QUOTA_MIB = 256
SHARE = 0.95
# A close that waits for its commit may have reserved nothing, and then shows nothing.
RESERVING_SHARE_MIN = 0.9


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
    for step in (Worker.prepare, Worker.log):
        each(step, workers, settings.busy(len(workers)))

    def await_lines(count: int) -> None:
        wanted = {it: it.lines + count for it in workers}
        until(
            lambda: bool(result.errors) or all(it.lines >= wanted[it] for it in workers),
            "all clients to log",
            120 + count * max(periods),
        )

    written = 0
    with looping(result.errors) as loops:
        for worker, every in zip(workers, periods, strict=True):
            loops.start(worker.log, every, first=worker.choice.random() * every)
        with bench.measure(cluster, result.costs, "Log a line") as cost:
            before = sum(it.lines for it in workers)
            await_lines(3)
            cost.count = sum(it.lines for it in workers) - before
        result.figures["Lines per second, completed"] = cost.count / cost.seconds
        logs_mib = cluster.used("bytes") / MIB
        deferred = {it: it.deferred_lines for it in libraries}
        # Beyond the target, the loggers would rightly fail too.
        try:
            while logs_mib + written < SHARE * QUOTA_MIB:
                content.write(top / f"fill-{written}", 4 * MIB)
                written += 4
        except OSError as error:
            result.errors.append(f"the writer failed after {written} MiB: {error}")
        await_lines(2)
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
    for number in range(0, written, 4):
        content.verify(top / f"fill-{number}", 4 * MIB)
