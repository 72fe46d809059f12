"""Runs a workload again in private namespaces, and keeps its logs if it fails."""

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from .runner import say

JEPSEN = Path(__file__).resolve().parent.parent


def run_in_lab(package: str, options: argparse.Namespace, wrapper: Sequence[str] = ()) -> int:
    """Runs `package` with this process's arguments and `--inside`, and returns its status."""
    say(f"{package} workload with seed {options.seed} on Linux {os.uname().release}")
    command = [*wrapper, "env", f"PYTHONPATH={JEPSEN}", sys.executable, "-m", package, "--inside"]
    command += [f"--seed={options.seed}", *sys.argv[1:]]
    with tempfile.TemporaryDirectory(prefix=f"heliofs-{package}-") as work:
        status = subprocess.run(
            [JEPSEN / "histories/lab/run", work],
            input=f"{shlex.join(command)}\n".encode(),
            env=os.environ | {"HELIOFS": str(options.program)},
            check=False,
        ).returncode
        if status == 0:
            say(f"seed {options.seed} passed")
            return 0
        options.dir.mkdir(parents=True, exist_ok=True)
        kept = tempfile.mkdtemp(prefix=f"seed-{options.seed}-", dir=options.dir)
        for file in (*Path(work).glob("*.log"), *Path(work).glob("*.calls")):
            shutil.copy(file, kept)
    say(f"seed {options.seed} failed; the calls and logs are in {kept}")
    return status
