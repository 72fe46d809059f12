"""Runs a part of the aging benchmark in a sandbox."""

import argparse
import sys

from launcher import sandbox
from launcher.processes import Failure
from launcher.programs import provide


def main() -> int:
    parser = argparse.ArgumentParser("aging", description="Measures volumes that have been in use.")
    add = parser.add_argument
    add("--rounds", type=int, default=10, help="the short history; the long one has ten times more")
    add("--requests", type=int, metavar="MINUTES", help="count bucket requests for so long instead")
    add("--heliofs", help="a prebuilt heliofs")
    given = parser.parse_args()
    if given.rounds < 1 or (given.requests is not None and given.requests < 1):
        parser.error("--rounds and --requests must be above 0")
    module, size = ("requests", given.requests) if given.requests else ("history", given.rounds)
    try:
        return sandbox.run_module(f"aging.{module}", provide(given.heliofs), size)
    except Failure as failure:
        parser.error(str(failure))


if __name__ == "__main__":
    sys.exit(main())
