"""Starts `heliofs gateway` for a benchmark, and sends signed requests to it with curl."""

import hashlib
import subprocess
from collections.abc import Iterable

from launcher.cluster import Cluster
from launcher.processes import Failure, capture
from launcher.sandbox import ENVIRONMENT

ADDRESS = "127.0.0.1:8000"
URL = f"http://{ADDRESS}"
# A gateway derives these credentials from its own access token.
ACCESS_KEY = "heliofs"
SECRET_KEY = hashlib.sha256(ENVIRONMENT["HELIOFS_TOKEN"].encode()).hexdigest()

CURL = ("curl", "--silent", "--show-error", "--no-progress-meter", "--fail", "--fail-early")
SIGV4 = ("--aws-sigv4", "aws:amz:us-east-1:s3")
SIGNED = (
    *(*CURL, *SIGV4, "--user", f"{ACCESS_KEY}:{SECRET_KEY}"),
    *("--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"),
)


def start(cluster: Cluster, options: str) -> int:
    """Returns the PID of the server `gateway` once it responds."""
    command = (cluster.program, "gateway", cluster.volume, ADDRESS, "-o", options)
    process = cluster.servers.start("gateway", *command)
    cluster.servers.retry(lambda: request(f"{URL}/"))
    return process.pid


def request(url: str, *flags: object) -> None:
    """Discards the responses. curl sends a request for each number of a [FIRST-LAST] in the URL."""
    capture(*SIGNED, *flags, "--output", "/dev/null", url)


def at_once(count: int) -> tuple[object, ...]:
    return "--parallel", "--parallel-immediate", "--parallel-max", count


def verify(url: str, pieces: Iterable[bytes]) -> None:
    with subprocess.Popen([*SIGNED, url], stdout=subprocess.PIPE) as curl:
        assert curl.stdout
        equal = all(curl.stdout.read(len(it)) == it for it in pieces) and not curl.stdout.read(1)
    if curl.returncode or not equal:
        raise Failure(f"{url} did not return what was written")
