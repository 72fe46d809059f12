"""Starts the metadata server of JuiceFS, which the benchmarks compare heliofs with."""

from pathlib import Path

from .processes import Servers
from .sandbox import CACHE

# `scripts/setup bench` installs it.
PROGRAM = CACHE / "tools/juicefs/bin/juicefs"


def start_redis(servers: Servers, port: int, *flags: object) -> None:
    """The server syncs every write, as a metadata node of heliofs does."""
    place = ("--bind", "127.0.0.1", "--port", port, "--dir", Path.cwd())
    durable = ("--appendonly", "yes", "--appendfsync", "always")
    servers.start("redis", "redis-server", *place, *durable, *flags)
