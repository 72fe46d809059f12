"""What the benchmarks of single features share: servers on fixed ports, and a quiet machine."""

import os
import time
from collections.abc import Sequence
from pathlib import Path

from launcher import juicefs, s3
from launcher.cluster import Cluster
from launcher.processes import Servers, run, until
from launcher.sandbox import ENVIRONMENT

# Each benchmark has its own network namespace, so these ports are always free.
NODE_PORTS = (7001, 7002, 7003)
S3_PORT = 9000
S3_URL = f"http://127.0.0.1:{S3_PORT}"
REDIS_PORT = 6379
REDIS_URL = f"redis://127.0.0.1:{REDIS_PORT}/1"


def step(title: str) -> None:
    print(f"\n\033[1m==> {title}\033[0m")


def start_cluster(program: str, node_flags: Sequence[object], *s3_flags: object) -> Cluster:
    """Starts SeaweedFS and three metadata nodes."""
    cluster = Cluster(program, "node", NODE_PORTS, node_flags)
    s3.start_seaweedfs(cluster.servers, S3_PORT, *s3_flags)
    cluster.form()
    return cluster


def format_volume(cluster: Cluster, *flags: object, bucket: str = f"{S3_URL}/bench") -> None:
    cluster.command("format", cluster.volume, "--storage=s3", "--bucket", bucket, *flags)


def format_juicefs(servers: Servers) -> None:
    """Starts Redis, and creates a volume without a trash in the same S3 server."""
    juicefs.start_redis(servers, REDIS_PORT, "--save", "")
    flags = ("--storage=s3", f"--bucket={S3_URL}/juicefs", "--trash-days=0")
    servers.retry(lambda: run(juicefs.PROGRAM, "format", *flags, REDIS_URL, "vol"))


def load_flags(cluster: Cluster, volume: str = "vol") -> tuple[str, ...]:
    """The flags with which heliofs-load connects. It reads its access token only from a file."""
    Path("token").touch(0o600)
    Path("token").write_text(ENVIRONMENT["HELIOFS_TOKEN"])
    return "--url", cluster.url, "--volume", volume, "--token-file", "token"


def start_relay(servers: Servers, load: str, port: int, target: int, rtt_ms: int) -> None:
    """Adds a round-trip time to connections, which needs no netem in the kernel."""
    ends = ("--listen", f"127.0.0.1:{port}", "--to", f"127.0.0.1:{target}")
    servers.start(f"relay-{port}", load, "relay", *ends, "--rtt-ms", rtt_ms)


def write_random(path: str | Path, size: int) -> None:
    with open(path, "wb") as file:
        file.writelines(os.urandom(min(1 << 20, size - at)) for at in range(0, size, 1 << 20))


def keep_awake(servers: Servers) -> None:
    """Gives each core work of the lowest priority.

    A virtual core that halts waits for its host at each wake-up. On a shared machine, that took
    40% of the time instead of 5%.
    """
    loop = ("sh", "-c", "while :; do :; done")
    for core in os.sched_getaffinity(0):
        servers.start(f"awake-{core}", "nice", "chrt", "--idle", 0, *loop)


def settle() -> None:
    """Waits for a nearly idle machine, so that one system's background work slows no other."""

    def ticks() -> list[int]:
        return [int(it) for it in Path("/proc/stat").read_text().split()[1:6]]

    def is_quiet() -> bool:
        before = ticks()
        time.sleep(0.25)
        user, nice, system, idle, iowait = (b - a for a, b in zip(before, ticks(), strict=True))
        # The loops of `keep_awake` count as nice.
        return nice + idle > 0.8 * (user + nice + system + idle + iowait)

    until(is_quiet, "a quiet machine", 120, every=0.1)
