"""Runs random system calls on several mounts, and compares each result with a local directory's.

It exits with status 1 if a result was wrong, and with status 2 if the cluster did not start.
"""

import argparse
import os
import random
import shlex
import shutil
import sys
from collections.abc import Callable, Collection
from pathlib import Path

from launcher.processes import Failure

from .lab import run_in_lab
from .runner import FAULTS, MOUNT_FAULTS, Runner, Settings, say
from .scenes import SCENES


def some_of(known: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        if not set(text.split(",")) <= set(known):
            raise argparse.ArgumentTypeError(f"name some of {','.join(known)}")
        return [it for it in known if it in text.split(",") and it != "none"]

    return parse


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="differential",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("program", type=Path, help="the heliofs program")
    add("--seed", type=int, default=random.randrange(10**9), help="decides the calls and faults")
    add("--time", type=int, default=300, metavar="SECONDS", help="the minimum duration")
    add("--mounts", type=int, choices=(2, 3), default=3, help="the number of mounts")
    add("--scenes", type=some_of(SCENES), default=",".join(SCENES), help="what the programs do")
    faults = [*FAULTS, *MOUNT_FAULTS, "none"]
    add("--faults", type=some_of(faults), default=",".join(FAULTS), help=", ".join(faults))
    add("--io-timeout", type=int, default=3, metavar="SECONDS", help="of the mounts, with outages")
    add("--deferred", action="store_true", help="mount with --deferred, and excuse what it risks")
    add("--mount-flags", type=shlex.split, default="", help="as in --mount-flags=--writeback")
    add("--encrypt", action="store_true", help="use an encrypted volume")
    add("--csi", action="store_true", help="mount a claim as the Helm chart's pods do")
    add("--keep-going", action="store_true", help="continue after a wrong result, and count them")
    add("--dir", type=Path, default="chaos-runs/differential", help="for the logs of a failure")
    add("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.deferred |= "--writeback" in options.mount_flags
    # With deferral, the revocation of a killed mount's delegations would pass for a late recovery.
    if (options.deferred or options.csi) and options.faults == list(FAULTS):
        options.faults.remove("kill-spare")
    if "--writeback" in options.mount_flags and options.scenes == list(SCENES):
        # Such an fsync waits only for the local disk.
        options.scenes.remove("barrier")
    if options.deferred and set(options.faults) & set(MOUNT_FAULTS):
        parser.error(f"mounts that defer may lose changes in {', '.join(MOUNT_FAULTS)}; omit those")
    if options.csi and {"partition", "kill-mount", "kill-spare"} & set(options.faults):
        parser.error("partition, kill-mount and kill-spare do not work with --csi")
    if "kill-mount" in options.faults and options.scenes != ["outputs"]:
        parser.error("kill-mount ends locks and descriptors, so it needs --scenes outputs")
    if "partition" in options.faults and not shutil.which("nft"):
        parser.error("partition needs nft in PATH; install nftables")
    if options.time <= 0 or options.io_timeout <= 0:
        parser.error("--time and --io-timeout must be above 0")
    if not options.inside and not (
        options.program.is_file() and os.access(options.program, os.X_OK)
    ):
        parser.error(f"{options.program} is not a program; build one with `make build`")
    if os.geteuid() != 0:
        parser.error("the workload needs namespaces and FUSE; run this as root")
    return options


def run_inside(options: argparse.Namespace) -> int:
    settings = Settings(
        program=os.environ["HELIOFS"],
        seed=options.seed,
        seconds=options.time,
        hosts=list("abc"[: options.mounts]),
        scenes=options.scenes,
        faults=options.faults,
        mount_flags=options.mount_flags + ["--deferred"] * options.deferred,
        defers=options.deferred,
        encrypt=options.encrypt,
        csi=options.csi,
        io_timeout=options.io_timeout,
        keep_going=options.keep_going,
    )
    try:
        runner = Runner(settings)
    except Failure as error:
        say(f"NO VERDICT: {error}")
        return 2
    return 0 if runner.run() else 1


if __name__ == "__main__":
    try:
        parsed = parse_options()
        sys.exit(run_inside(parsed) if parsed.inside else run_in_lab("differential", parsed))
    except KeyboardInterrupt:
        sys.exit(130)
