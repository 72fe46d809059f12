"""`make bench ONLY=objects`: objects through `heliofs gateway` and through `juicefs gateway`.

Three metadata nodes and one Redis server sync every write. The gateways take turns over the same S3
server. The table has the medians and their ratio.
"""

import html
import re
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path

import gateway
from gateway import ACCESS_KEY, SECRET_KEY, request
from launcher import juicefs, mounts
from launcher.processes import Failure, Servers, capture, exit_with, run
from launcher.sandbox import CACHE
from testbed import (
    REDIS_URL,
    format_juicefs,
    format_volume,
    keep_awake,
    settle,
    start_cluster,
    step,
    write_random,
)

sys.path.insert(1, str(CACHE / "tools/objects"))

import urllib3  # type: ignore[import-not-found,unused-ignore]
from botocore import auth, awsrequest, credentials  # type: ignore[import-not-found,import-untyped,unused-ignore]

JUICEFS_ADDRESS = "127.0.0.1:8001"
URLS = {"heliofs": gateway.URL, "juicefs": f"http://{JUICEFS_ADDRESS}"}


def start_juicefs(servers: Servers) -> None:
    format_juicefs(servers)
    user = ("env", f"MINIO_ROOT_USER={ACCESS_KEY}", f"MINIO_ROOT_PASSWORD={SECRET_KEY}")
    flags = ["--no-usage-report", "--multi-buckets", "--keep-etag", "--metrics=127.0.0.1:0"]
    flags += [f"--cache-dir={Path.cwd()}/cache-juicefs", REDIS_URL, JUICEFS_ADDRESS]
    servers.start("juicefs-gateway", *user, juicefs.PROGRAM, "gateway", *flags)
    servers.retry(lambda: request(f"{URLS['juicefs']}/"))


def put_many(url: str, kib: int) -> None:
    request(url, *gateway.at_once(16), "--upload-file", f"{kib}K")


def list_keys(url: str, expected: int) -> None:
    """Follows the pages as a client does. An SDK parses them more slowly than a server lists."""
    signer = auth.S3SigV4Auth(credentials.Credentials(ACCESS_KEY, SECRET_KEY), "s3", "us-east-1")
    pool, query, keys = urllib3.PoolManager(), {"list-type": "2", "max-keys": "1000"}, 0
    while True:
        signer.add_auth(get := awsrequest.AWSRequest("GET", f"{url}/keys", params=query))
        page = pool.request("GET", get.prepare().url, headers=dict(get.headers)).data.decode()
        keys += page.count("<Key>")
        if not (token := re.search("<NextContinuationToken>([^<]+)<", page)):
            break
        query["continuation-token"] = html.unescape(token[1])
    if keys != expected:
        raise Failure(f"{url} listed {keys} keys instead of {expected}: {page[:500]}")


def fill(servers: Servers, mib: int, keys: int) -> None:
    step(f"an object of {mib} MiB and {keys} keys")
    for kib in 0, 4, 16:
        write_random(f"{kib}K", kib << 10)
    write_random("large", mib << 20)
    for url in URLS.values():
        request(url + "/{bench,keys}", "-XPUT")
        request(f"{url}/bench/large", "--upload-file", "large")
        # This also puts the object into the gateway's disk cache.
        with open("large", "rb") as file:
            gateway.verify(f"{url}/bench/large", iter(partial(file.read, 1 << 20), b""))
    put_many(f"{URLS['heliofs']}/keys/[1-{keys // 1000}]/key-[1-1000]", 0)
    # As many PUTs would take minutes with JuiceFS, so it clones the first directory.
    put_many(f"{URLS['juicefs']}/keys/1/key-[1-1000]", 0)
    point = Path("juicefs").absolute()
    mounts.mount(servers, str(juicefs.PROGRAM), [REDIS_URL], point, "--no-usage-report")
    for number in range(2, keys // 1000 + 1):
        run(juicefs.PROGRAM, "clone", point / "keys/1", point / f"keys/{number}")
    mounts.unmount(servers, point)


def rate(count: int, work: Callable[[], None]) -> float:
    settle()
    began = time.monotonic()
    work()
    return count / (time.monotonic() - began)


def compare(rounds: int, mib: int, keys: int) -> None:
    step(f"{rounds} rounds")
    rates: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for turn in range(1, rounds + 1):
        for system, url in URLS.items():
            for kib in 4, 16:
                put = partial(put_many, f"{url}/bench/{turn}/{kib}K-[1-1000]", kib)
                rates[f"PUTs of {kib} KiB a second, 16 at once"][system].append(rate(1000, put))
            get, walk = partial(request, f"{url}/bench/large"), partial(list_keys, url, keys)
            rates[f"GET of {mib} MiB, cached on disk: MiB/s"][system].append(rate(mib, get))
            rates[f"listing of {keys} keys: keys a second"][system].append(rate(keys, walk))
    print(f"\n    {'':40} {'heliofs':>9} {'juicefs':>9} {'ratio':>7}")
    for label, found in rates.items():
        ours, theirs = map(statistics.median_low, found.values())
        print(f"    {label:40} {ours:9.0f} {theirs:9.0f} {ours / theirs:7.1f}")


def profile(pid: int) -> None:
    step("where the gateway's processor time goes during the GET")
    gets = (*gateway.SIGNED, *("--output", "/dev/null", f"{gateway.URL}/bench/large") * 3)
    # With --pid, the command only sets the duration of the recording.
    record = ("perf", "record", "--quiet", "--event=cpu-clock", "--output=profile")
    capture(*record, "--pid", pid, "--", *gets)
    flags = ("--quiet", "--stdio", "--sort=symbol", "--percent-limit=2", "--input=profile")
    for line in run("perf", "report", *flags).splitlines():
        print(line[:120])


def main(program: str, rounds: str, mib: str, keys: str, *node_flags: str) -> None:
    step("starting S3, three metadata nodes, Redis (appendfsync always) and two gateways")
    cluster = start_cluster(program, node_flags)
    format_volume(cluster, "--trash-days=0")
    pid = gateway.start(cluster, f"cache-dir={Path.cwd()}/cache-heliofs")
    start_juicefs(cluster.servers)
    keep_awake(cluster.servers)
    fill(cluster.servers, int(mib), int(keys))
    compare(int(rounds), int(mib), int(keys))
    profile(pid)


if __name__ == "__main__":
    exit_with(lambda: main(*sys.argv[1:]))
