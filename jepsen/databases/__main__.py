"""Runs PostgreSQL and SQLite on mounts under faults, and checks that they keep every row.

It exits with status 1 if a database lost data or did not recover, and with status 2 if the cluster
or a database did not start.
"""

import argparse
import os
import random
import shlex
import sys
from pathlib import Path

from differential.__main__ import some_of
from differential.lab import run_in_lab
from differential.runner import say

from .plan import FAULTS
from .postgres import programs
from .runner import DATABASES, ERRORS, Runner, Settings
from .snapshots import SnapshotRunner


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="databases",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("program", type=Path, help="the heliofs program")
    add("--seed", type=int, default=random.randrange(10**9), help="decides the layout and faults")
    add("--time", type=int, default=300, metavar="SECONDS", help="the minimum duration")
    add("--databases", type=some_of(DATABASES), default=",".join(DATABASES), help="which ones run")
    add("--faults", type=some_of(FAULTS), default=",".join(FAULTS), help="which ones are injected")
    add("--snapshots", type=int, default=0, metavar="N", help="check snapshots instead of faults")
    add("--mount-flags", type=shlex.split, default="", help="as in --mount-flags=--flush-age=1s")
    add("--patience", type=int, default=120, metavar="SECONDS", help="the limit for a recovery")
    add("--dir", type=Path, default="chaos-runs/databases", help="for the logs of a failure")
    add("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.time <= 0 or options.patience <= 0:
        parser.error("--time and --patience must be above 0")
    if not options.inside and not (
        options.program.is_file() and os.access(options.program, os.X_OK)
    ):
        parser.error(f"{options.program} is not a program; build one with `make build`")
    if "postgres" in options.databases and not programs():
        parser.error("PostgreSQL is not installed; run `scripts/setup databases`")
    if os.geteuid() != 0:
        parser.error("the workload needs namespaces and FUSE; run this as root")
    return options


def run_inside(options: argparse.Namespace) -> int:
    settings = Settings(
        program=os.environ["HELIOFS"],
        seed=options.seed,
        seconds=options.time,
        databases=options.databases,
        faults=options.faults,
        mount_flags=options.mount_flags,
        patience=options.patience,
    )
    try:
        count = options.snapshots
        runner = SnapshotRunner(settings, count) if count > 0 else Runner(settings)
    except ERRORS as error:
        say(f"NO VERDICT: {error}")
        return 2
    return 0 if runner.run() else 1


if __name__ == "__main__":
    try:
        parsed = parse_options()
        if parsed.inside:
            sys.exit(run_inside(parsed))
        # The shared memory of a server that is killed ends with the IPC namespace.
        sys.exit(run_in_lab("databases", parsed, ["unshare", "--ipc"]))
    except KeyboardInterrupt:
        sys.exit(130)
