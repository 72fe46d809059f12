"""Runs a part of the aging benchmark in a sandbox."""

import argparse
import os
import signal
import sys
import tempfile
from pathlib import Path

from comparison import sandbox
from comparison.errors import Failure
from fleet.__main__ import provide


def main() -> int:
    parser = argparse.ArgumentParser("aging", description="Measures volumes that have been in use.")
    add = parser.add_argument
    add("--rounds", type=int, default=10, help="the short history; the long one has ten times more")
    add("--requests", type=int, metavar="MINUTES", help="count bucket requests for so long instead")
    add("--heliofs", help="a prebuilt heliofs")
    given = parser.parse_args()
    if given.rounds < 1 or (given.requests is not None and given.requests < 1):
        parser.error("--rounds and --requests must be above 0")
    if os.geteuid() != 0:
        parser.error("the benchmark creates namespaces and mounts; run it as root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        program = provide(given.heliofs, "heliofs", "heliofs")
    except Failure as failure:
        parser.error(str(failure))
    module, size = ("requests", given.requests) if given.requests else ("history", given.rounds)
    scratch = os.environ.get("HELIOFS_SCRATCH")
    with tempfile.TemporaryDirectory(prefix="heliofs-aging.", dir=scratch) as directory:
        command = [sys.executable, "-m", f"aging.{module}", program, str(size)]
        return sandbox.run(command, Path(directory))


if __name__ == "__main__":
    sys.exit(main())
