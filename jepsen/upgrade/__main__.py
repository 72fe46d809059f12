"""Upgrades a cluster, its mirror and their mounts under load, as docs/guide/upgrade.md says.

It exits with status 1 if a step or a check fails.
"""

import argparse

from launcher import sandbox
from launcher.processes import exit_with
from launcher.programs import WEED, provide

# A call on a mount has no time limit of its own.
SECONDS_MAX = 900


def main() -> int:
    parser = argparse.ArgumentParser("upgrade", description=__doc__)
    parser.add_argument("old", help="the heliofs program of an earlier release, 0.2.0 or later")
    parser.add_argument("new", help="the heliofs program to upgrade to")
    given = parser.parse_args()
    if not given.old or not given.new:
        parser.error("both programs must be named")
    if not WEED.exists():
        parser.error("SeaweedFS is missing; run `scripts/setup upgrade`")
    programs = provide(given.old), provide(given.new)
    return sandbox.run_module("upgrade.runner", *programs, seconds=SECONDS_MAX)


if __name__ == "__main__":
    exit_with(main)
