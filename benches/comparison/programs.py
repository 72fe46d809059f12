"""Finds or builds the program of each system."""

import shutil
from pathlib import Path

from launcher.processes import Failure
from launcher.programs import build
from launcher.sandbox import CACHE

from .settings import BUILDS, JUICEFS, Settings


def provide(system: str, settings: Settings) -> Path | None:
    """The program that mounts `system`, or None if it needs none."""
    if system in JUICEFS:
        juicefs = settings.programs.get(system, CACHE / "tools/juicefs/bin/juicefs")
        if not juicefs.exists() or not shutil.which("redis-server"):
            raise Failure("JuiceFS or Redis is missing; run `scripts/setup bench`")
        return juicefs
    if system == "etcd":
        if not (etcd := CACHE / "tools/etcd/bin/etcd").exists():
            raise Failure("etcd is missing; run `scripts/setup bench`")
        return etcd
    if system in settings.programs:
        return settings.programs[system]
    if system in BUILDS:
        return build("heliofs", "heliofs")
    if system in ("null", "verifying", "streaming"):
        return build("heliofs-benches", "heliofs-load")
    return None
