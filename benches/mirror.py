"""`make bench ONLY=mirror`: the lag of a mirror, and how fast it catches up.

A relay adds a round-trip time between a source node and a mirror node. The lag is the age of an
entry, by its commit stamp, when the mirror has applied it. The source, the mirror and the load
compete for this machine's cores, so the rate that was reached is printed beside the requested one.

The peer is SeaweedFS's filer.sync over the same links, with directories alone. Its filers write
nothing durably before they acknowledge, and its lag counts from that acknowledgement.
"""

import json
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any

from launcher import s3
from launcher.cluster import Cluster
from launcher.processes import Failure, Servers, capture, exit_with, run
from launcher.programs import WEED
from testbed import load_flags, start_relay, step

GOALS = "p50 <= RTT + 50 ms, p99 <= RTT + 500 ms"


def measure(load: str, label: str, *arguments: object) -> Any:
    line = capture(load, *arguments, "--label", label).decode()
    print(line, end="")
    return json.loads(line)


def heliofs(
    program: str, load: str, port: int, rtt: int, rates: list[str], seconds: str, behind: int
) -> Iterator[Any]:
    servers = Servers()
    source = Cluster(program, f"source-{port}", [port], servers=servers)
    source.form()
    start_relay(servers, load, port + 1, port, rtt)
    relayed = f"helio://127.0.0.1:{port + 1}"
    # The cap must exceed the backlog of the catch-up.
    flags = ("--mirror-log-cap=8G", "--mirror-name=far", f"--mirror-of={relayed}")
    mirror = Cluster(program, f"mirror-{port}", [port + 2], flags, servers)
    mirror.form()
    bucket = source.data_dir(1).with_name(f"bucket-{port}")
    source.command("format", source.volume, "--storage=file", "--bucket", bucket)
    mirror.insist("mirror", "wait", mirror.url, "vol", "0:1")
    # This succeeds once the mirror listens to its own slot.
    source.insist("mirror", "resume", source.url, "vol", "far")
    ends = (*load_flags(source), "--mirror", mirror.url)
    for rate in rates:
        step(f"round trip {rtt} ms, {rate} commits/s")
        pace = ("--rate", rate, "--seconds", seconds)
        yield measure(load, f"rtt-{rtt}-rate-{rate}", "mirror-lag", *ends, *pace)
    if behind:
        step(f"round trip {rtt} ms, {behind} entries behind, the source at 1000/s")
        backlog = ("--rate=1000", "--entries", behind, "--slot=far")
        yield measure(load, f"rtt-{rtt}-behind", "mirror-catch-up", *ends, *backlog)
    mirror.insist("mirror", "verify", mirror.url, "vol", "--source", source.url)
    servers.close()


def filer_sync(load: str, port: int, rtt: int, rates: list[str], seconds: str) -> Iterator[Any]:
    servers, curl = Servers(), partial(run, "curl", "--silent", "--show-error", "--fail")
    source, target = (s3.start_filer(servers, f"filer-{it}", it) for it in (port, port + 6))
    source_url, target_url = f"http://127.0.0.1:{source}", f"http://127.0.0.1:{target}"
    for url in source_url, target_url:
        servers.retry(partial(curl, "-XPOST", f"{url}/started/"))
    # The port after a filer's is for gRPC.
    start_relay(servers, load, port + 12, source, rtt)
    start_relay(servers, load, port + 13, source + 1, rtt)
    ends = ("-a", f"127.0.0.1:{port + 12}.{port + 13}", "-b", f"127.0.0.1:{target}.{target + 1}")
    flags = ("-isActivePassive", "-a.filerProxy", "-b.filerProxy")
    servers.start(f"filer-sync-{port}", WEED, "filer.sync", *flags, *ends)
    curl("-XPOST", f"{source_url}/first/")
    servers.retry(partial(curl, "--head", f"{target_url}/first/"))
    for rate in rates:
        step(f"filer.sync: round trip {rtt} ms, {rate} directories/s")
        lag = ("filer-lag", "--from", source_url, "--to", target_url, "--seconds", seconds)
        yield measure(load, f"filer-sync-rtt-{rtt}-rate-{rate}", *lag, "--rate", rate)
    servers.close()


def reaches_goal(found: Any, rtt: int) -> bool:
    if "lag_p50_ms" in found:
        return bool(found["lag_p50_ms"] <= rtt + 50 and found["lag_p99_ms"] <= rtt + 500)
    return bool(found["rate"] >= 5000)


def describe(found: Any) -> str:
    rate = f"{found['rate']:8.0f}/s"
    if "lag_p50_ms" in found:
        return f"{rate}   lag p50 {found['lag_p50_ms']:7.0f} ms   p99 {found['lag_p99_ms']:7.0f} ms"
    source = f"the source at {found['source_rate']:.0f}/s"
    return f"applied {rate} for {found['seconds']:.1f} s, {source}"


def main(
    program: str, load: str, rtts: str, rates: str, seconds: str, behind: str, peer: str
) -> None:
    # Each round trip gets its own ports, which also name its directories.
    links = [(7000 + 20 * index, int(rtt)) for index, rtt in enumerate(rtts.split())]
    results, missed = [], []
    for port, rtt in links:
        for found in heliofs(program, load, port, rtt, rates.split(), seconds, int(behind)):
            results.append(found)
            if not reaches_goal(found, rtt):
                missed.append(found["label"])
    if peer == "yes":
        for port, rtt in links:
            results += filer_sync(load, port + 4, rtt, rates.split(), seconds)
    step("results")
    for found in results:
        print(f"{found['label']:32} {describe(found)}")
    if missed:
        raise Failure(f"goals missed ({GOALS}, behind >= 5000/s): {', '.join(missed)}")
    print(f"goals reached: {GOALS}, 5000/s when behind")


if __name__ == "__main__":
    exit_with(lambda: main(*sys.argv[1:]))
