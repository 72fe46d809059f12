"""Starts S3 servers on loopback. The functions that start one return its URL."""

import json
import sys
from pathlib import Path

from .processes import Servers, fetch
from .programs import WEED
from .sandbox import ENVIRONMENT


def start_memory_bucket(servers: Servers, port: int, *timing: float) -> str:
    """`timing` is the milliseconds per GET and per PUT, and the MB/s of a connection.

    It may go on with the share of slow uploads and their milliseconds.
    """
    module = f"{__package__}.memory_bucket"
    servers.start(f"bucket-{port}", sys.executable, "-m", module, port, *timing)
    servers.retry(lambda: counters(port))
    return f"http://127.0.0.1:{port}"


def counters(port: int) -> dict[str, int]:
    """The requests and the bytes that an in-memory bucket has served."""
    return dict(json.loads(fetch(port, "/counters")))


def start_seaweedfs(servers: Servers, port: int, *more: object) -> str:
    """A real S3 server that accepts the credentials of `ENVIRONMENT`. It needs eight ports."""
    config = Path(f"s3-{port}.json").absolute()
    keys = {"accessKey": ENVIRONMENT["ACCESS_KEY"], "secretKey": ENVIRONMENT["SECRET_KEY"]}
    actions = ["Admin", "Read", "Write", "List", "Tagging"]
    identity = {"name": "test", "credentials": [keys], "actions": actions}
    config.write_text(json.dumps({"identities": [identity]}))
    flags = ["-master.volumeSizeLimitMB=1024", "-volume.max=100", "-s3", f"-s3.config={config}"]
    flags += [f"-s3.port={port}", f"-s3.port.grpc={port + 1}"]
    flags += ["-s3.port.iceberg=0", "-s3.port.lance=0"]
    start_filer(servers, f"s3-{port}", port + 2, *flags, *more)
    servers.retry(lambda: fetch(port, "/"))
    return f"http://127.0.0.1:{port}"


def start_filer(servers: Servers, name: str, port: int, *more: object) -> int:
    """Starts SeaweedFS on six ports, and returns the filer's HTTP port without waiting for it."""
    (directory := Path(name).absolute()).mkdir()
    flags = [f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    for index, part in enumerate(("master", "volume", "filer")):
        flags += [f"-{part}.port={port + 2 * index}", f"-{part}.port.grpc={port + 2 * index + 1}"]
    servers.start(name, WEED, "server", "-filer", *flags, *more)
    return port + 4
