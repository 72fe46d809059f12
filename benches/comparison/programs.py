"""Finds or builds the program of each system."""

import shutil
from pathlib import Path

from launcher import juicefs
from launcher.processes import Failure
from launcher.programs import build

from .settings import BUILDS, ETCD, JUICEFS, Settings


def provide(system: str, settings: Settings) -> Path | None:
    """The program that mounts `system`, or None if it needs none."""
    if system in ("etcd", "replicated") and not ETCD.exists():
        raise Failure("etcd is missing; run `scripts/setup bench`")
    if system in JUICEFS:
        program = settings.programs.get(system, juicefs.PROGRAM)
        if not program.exists() or not shutil.which("redis-server"):
            raise Failure("JuiceFS or Redis is missing; run `scripts/setup bench`")
        return program
    if system == "etcd":
        return ETCD
    if system in settings.programs:
        return settings.programs[system]
    if system in BUILDS:
        return build("heliofs", "heliofs")
    if system in ("null", "verifying", "streaming"):
        return build("heliofs-benches", "heliofs-load")
    return None
