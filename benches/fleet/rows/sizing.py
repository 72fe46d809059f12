"""The memory, disk space and CPU time that each client and each file costs."""

import json
import time

from comparison.content import MIB
from launcher.processes import Failure, capture
from launcher.usage import memory_mib

from ..bench import Bench
from ..report import Result

IDLE_SECONDS = 10
# The leader keeps sessions as bits, and allocates a word for the first of these.
SESSIONS_PER_WORD = 64
SAMPLE_FILES = 10_000


def clients(bench: Bench, result: Result) -> None:
    cluster, count = bench.empty(), bench.settings.clients
    cluster.settle()
    leader = cluster.nodes[cluster.leader()].pid
    with bench.measure(cluster, result.costs, "A second without clients", 2) as alone:
        time.sleep(alone.count)
    before = memory_mib(leader, "RssAnon")
    with bench.measure(cluster, result.costs, "Connect a client", count):
        hosts = {it.pid for it in bench.library_clients(cluster, count)}
    # Clients keep their leases for up to this long, and then rest.
    with bench.measure(cluster, result.costs, "A second of a client that was just active") as fresh:
        time.sleep(IDLE_SECONDS)
    fresh.count = count * fresh.seconds
    rounds = cluster.metric(cluster.leader(), "read_index_seconds_count")
    with bench.measure(cluster, result.costs, "A second of an idle client") as idle:
        time.sleep(IDLE_SECONDS)
    rounds = cluster.metric(cluster.leader(), "read_index_seconds_count") - rounds
    idle.count = count * idle.seconds
    kib = (memory_mib(leader, "RssAnon") - before) * 1024 / count
    cpu = (idle.leader_cpu() / idle.seconds - alone.leader_cpu() / alone.seconds) * 1e6 / count
    own_kib = sum(memory_mib(it, "RssAnon") for it in hosts) * 1024 / count
    result.figures = {
        "Leader memory per client, KiB": kib,
        "Leader CPU per idle client, µs/s": cpu,
        "Quorum rounds per second, which all clients share": rounds / idle.seconds,
        "Memory of an idle library client, KiB": own_kib,
        "Memory of an idle mount, KiB": memory_mib(bench.mount(cluster).pid, "RssAnon") * 1024,
    }
    result.judge(True, f"{kib:.0f} KiB and {cpu:.0f} µs/s of the leader, with {count:,} clients")


def files(bench: Bench, result: Result) -> None:
    site = bench.loaded()
    count = site.dataset.files
    disk = site.cluster.state_bytes(1) / count
    peak = site.load_peak_mib
    result.costs.append(site.load)
    result.figures = {"Disk per file and node, bytes": disk, "Peak memory of the node, MiB": peak}
    result.judge(True, f"{disk:.0f} bytes of disk each, and {peak:.0f} MiB for all {count:,}")


def memory(bench: Bench, result: Result) -> None:
    sessions, cached = (bench.settings.clients, bench.settings.scaled(500_000, least=SAMPLE_FILES))

    def fill(count: int, every: int) -> int:
        sizes = ("--clients", sessions, "--files", count, "--every", every)
        used = json.loads(capture(bench.settings.client_program, "leader", *sizes))
        if used["files_max"] < min(count, 500_000):
            raise Failure(f"the leader tracks only {used['files_max']:,} files")
        return int(used["bytes"])

    # Half a billion opens would take too long. The sample shows what the shortcut leaves out.
    factor = fill(SAMPLE_FILES, 1) / fill(SAMPLE_FILES, SESSIONS_PER_WORD)
    used = fill(cached, SESSIONS_PER_WORD) * max(1, factor)
    result.figures = {
        "Memory of the leader's tables, MiB": used / MIB,
        "Bytes per client and cached file": used / sessions / cached,
        "Memory with all sessions, relative to every 64th": factor,
    }
    measured = f"{used / MIB:,.0f} MiB for {sessions:,} clients and {cached:,} files"
    result.judge(used <= 1024 * MIB, measured)
