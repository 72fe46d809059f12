"""Runs shell scripts on two mounts that stand for two hosts."""

import os
import sys
from functools import partial
from pathlib import Path

from launcher.processes import capture

from ...content import expect
from ...systems import System
from . import checks


def mount(system: System, inputs: Path) -> None:
    """In later scripts, A and B are one directory on two mounts, and S has the inputs."""
    first, second = system.mount() / "work", system.mount() / "work"
    first.mkdir()
    os.environ.update(A=str(first), B=str(second), S=str(inputs), PYTHON=sys.executable)


def shell(script: str) -> bytes:
    return capture("bash", "-euo", "pipefail", "-c", script)


def measure(system: System, label: str, script: str) -> None:
    system.pause()
    expect(f"the output of {label}", system.measure(label, partial(shell, script)), b"")
    system.record_node_memory(label)


def download(system: System) -> Path:
    """Returns a local copy of the results.

    A third mount reads them and then ends, so that it neither warms a cache nor leaves a lease.
    """
    system.pause()
    third, results = system.mount(), Path("results").absolute()
    checks.download(third / "work", results)
    system.unmount(third)
    return results
