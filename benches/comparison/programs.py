"""Finds or builds the program of each system."""

import os
import shutil
import subprocess
from pathlib import Path

from .errors import Failure
from .settings import BUILDS, JUICEFS, REPOSITORY, Settings


def provide(system: str, settings: Settings) -> Path | None:
    """The program that mounts `system`, or None if it needs none."""
    if system in JUICEFS:
        juicefs = settings.programs.get(system, settings.cache / "tools/juicefs/bin/juicefs")
        if not juicefs.exists() or not shutil.which("redis-server"):
            raise Failure("JuiceFS or Redis is missing; run `scripts/setup bench`")
        return juicefs
    if system == "etcd":
        if not (etcd := settings.cache / "tools/etcd/bin/etcd").exists():
            raise Failure("etcd is missing; run `scripts/setup bench`")
        return etcd
    if system in settings.programs:
        return settings.programs[system]
    if system in BUILDS:
        return build("heliofs", "heliofs", settings.target)
    if system in ("null", "verifying", "streaming"):
        return build("heliofs-benches", "heliofs-load", settings.target)
    return None


def build(package: str, program: str, target: Path) -> Path:
    # Each package is built separately, so that heliofs is exactly what users install.
    command = ["cargo", "build", "--release", "--locked", "-p", package]
    environment = {**os.environ, "CARGO_TARGET_DIR": str(target)}
    if subprocess.run(command, cwd=REPOSITORY, env=environment, check=False).returncode:
        raise Failure(f"the build of {package} failed")
    return target / "release" / program


def version(program: Path) -> str:
    printed = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    if printed.returncode or not printed.stdout.strip():
        raise Failure(f"`{program} --version` failed: {printed.stderr.strip()}")
    return printed.stdout.splitlines()[0].strip()
