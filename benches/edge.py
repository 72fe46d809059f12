"""`make bench ONLY=edge`: how fast a proxy serves the objects on its disk.

A client takes turns fetching them from the proxy, with and without TLS, from nginx with sendfile,
and from the S3 server. The table has the medians of the throughput and of the server's CPU time.
"""

import re
import statistics
import sys
import time
from pathlib import Path

from gateway import CURL, SIGV4, at_once
from launcher import mounts
from launcher.processes import Failure, Servers, capture, exit_with, fetch, run, until
from launcher.sandbox import ENVIRONMENT
from launcher.usage import cpu_seconds
from testbed import S3_PORT, S3_URL, format_volume, start_cluster, step, write_random

AT_ONCE = 4
PROXY_PORT, NGINX_PORT = 8000, 8001
TLS = ("--tls-ca", "tls/ca.pem", "--tls-cert", "tls/127.0.0.1.pem")
BEARER = ("--header", f"authorization: Bearer {ENVIRONMENT['HELIOFS_TOKEN']}")
SIGNED = (*SIGV4, "--user", f"{ENVIRONMENT['ACCESS_KEY']}:{ENVIRONMENT['SECRET_KEY']}")
# The server, the start of an object's URL, and curl's flags.
SYSTEMS = {
    "proxy": ("proxy", f"http://127.0.0.1:{PROXY_PORT}/vol", BEARER),
    "proxy-tls": ("proxy", f"https://127.0.0.1:{PROXY_PORT}/vol", (*BEARER, "--cacert", TLS[1])),
    "nginx": ("nginx", f"http://127.0.0.1:{NGINX_PORT}", ()),
    "s3": (f"s3-{S3_PORT}", f"{S3_URL}/bench", SIGNED),
}


def start_nginx(servers: Servers, keys: list[str]) -> int:
    """Serves a copy of the objects, and returns their size."""
    (here := Path.cwd()).joinpath("www").mkdir()
    for key in keys:
        run(*CURL, *SIGNED, f"{S3_URL}/bench/{key}", "--output", f"www/{Path(key).name}")
    Path("nginx.conf").write_text(
        f"daemon off; worker_processes 2; pid {here}/nginx.pid; events {{}}\n"
        "http { sendfile on; tcp_nopush on; access_log off;\n"
        f"server {{ listen 127.0.0.1:{NGINX_PORT}; root {here}/www; }} }}\n"
    )
    # The workers run as another user.
    run("chmod", "a+rX", here, "www", *here.glob("www/*"))
    servers.start("nginx", "nginx", "-e", here / "nginx-errors.log", "-c", here / "nginx.conf")
    servers.retry(lambda: fetch(NGINX_PORT, "/"))
    return sum(it.stat().st_size for it in here.glob("www/*"))


def measure(servers: Servers, system: str, keys: list[str], size: int) -> tuple[float, float]:
    """Returns the MiB/s, and the server's milliseconds of CPU time for each GiB."""
    server, base, flags = SYSTEMS[system]
    names = keys if system == "s3" else [Path(key).name for key in keys]
    Path("urls").write_text("".join(f"url={base}/{name}\noutput=/dev/null\n" for name in names))
    pids = [servers.running[server].pid]
    cpu, began = cpu_seconds(pids), time.monotonic()
    capture(*CURL, *at_once(AT_ONCE), *flags, "--config", "urls")
    seconds = time.monotonic() - began
    return size / 2**20 / seconds, (cpu_seconds(pids) - cpu) * 1000 * 2**30 / size


def main(program: str, mib: int, rounds: int) -> None:
    step(f"a volume with a file of {mib} MiB, a proxy, nginx")
    run(program, "cert", "create", "127.0.0.1", "--dir", "tls")
    cluster = start_cluster(program, TLS)
    servers, point = cluster.servers, Path("mnt").absolute()
    format_volume(cluster)
    mounts.mount(servers, program, [cluster.volume], point)
    write_random(point / "file", mib << 20)
    mounts.unmount(servers, point)
    flags = (f"--bind-addr=127.0.0.1:{PROXY_PORT}", "--disk-folder=proxy", "--disk-quota=100G")
    servers.start("proxy", program, "proxy", cluster.volume, *flags, *TLS)
    servers.retry(lambda: run(*CURL, f"http://127.0.0.1:{PROXY_PORT}/healthz"))
    listing = run(*CURL, *SIGNED, f"{S3_URL}/bench?list-type=2")
    if not (keys := re.findall("<Key>(vol/[0-9a-f]{2}/[0-9a-f]{16})", listing)):
        raise Failure("the bucket has no objects")
    size = start_nginx(servers, keys)

    step(f"{rounds} rounds: {len(keys)} objects, {AT_ONCE} at once")
    # The proxy stores on its disk what it has passed on.
    measure(servers, "proxy", keys, size)
    until(lambda: int(run("du", "-sm", "proxy").split()[0]) >= mib - 8, "the proxy's cache", 60)
    turns = [{it: measure(servers, it, keys, size) for it in SYSTEMS} for _ in range(rounds)]
    print(f"\n    {'':10} {'MiB/s':>8}   ms of processor time for each GiB")
    for system in SYSTEMS:
        rate, cpu = map(statistics.median_low, zip(*(it[system] for it in turns), strict=True))
        print(f"    {system:10} {rate:8.0f}   {cpu:.0f}")


if __name__ == "__main__":
    exit_with(lambda: main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
