"""Starts S3 servers on loopback. Each function returns the URL of its server."""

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


def start_seaweedfs(servers: Servers, port: int) -> str:
    """A real S3 server that accepts the credentials of `ENVIRONMENT`. It needs eight ports."""
    directory, config = Path(f"s3-{port}").absolute(), Path(f"s3-{port}.json").absolute()
    directory.mkdir()
    keys = {"accessKey": ENVIRONMENT["ACCESS_KEY"], "secretKey": ENVIRONMENT["SECRET_KEY"]}
    actions = ["Admin", "Read", "Write", "List", "Tagging"]
    identity = {"name": "test", "credentials": [keys], "actions": actions}
    config.write_text(json.dumps({"identities": [identity]}))
    flags = [f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    flags += ["-master.volumeSizeLimitMB=1024", "-volume.max=100", "-filer", "-s3"]
    flags += [f"-s3.config={config}", "-s3.port.iceberg=0", "-s3.port.lance=0"]
    for index, part in enumerate(("s3", "master", "volume", "filer")):
        flags += [f"-{part}.port={port + 2 * index}", f"-{part}.port.grpc={port + 2 * index + 1}"]
    servers.start(directory.name, WEED, "server", *flags)
    servers.retry(lambda: fetch(port, "/"))
    return f"http://127.0.0.1:{port}"
