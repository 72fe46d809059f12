"""Finds or builds the programs to run."""

import os
import shutil
import subprocess
from pathlib import Path

from .processes import Failure
from .sandbox import CACHE, REPOSITORY

TARGET = REPOSITORY / (os.environ.get("CARGO_TARGET_DIR") or "target")
# `scripts/setup` installs it.
WEED = CACHE / "tools/weed/bin/weed"


def provide(given: str | None, package: str = "heliofs", program: str = "heliofs") -> str:
    """The absolute path of the program that the user has given, or else of a release build."""
    if not given:
        return str(build(package, program))
    if found := shutil.which(given):
        return os.path.abspath(found)
    raise Failure(f"{given} is not an executable program")


def build(package: str, program: str) -> Path:
    # Each package is built separately, so that heliofs is exactly what users install.
    command = ["cargo", "build", "--release", "--locked", "-p", package]
    environment = {**os.environ, "CARGO_TARGET_DIR": str(TARGET)}
    if subprocess.run(command, cwd=REPOSITORY, env=environment, check=False).returncode:
        raise Failure(f"the build of {package} failed")
    return TARGET / "release" / program


def version(program: Path) -> str:
    printed = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    if printed.returncode or not printed.stdout.strip():
        raise Failure(f"`{program} --version` failed: {printed.stderr.strip()}")
    return printed.stdout.splitlines()[0].strip()
