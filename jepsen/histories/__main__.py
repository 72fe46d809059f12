"""Runs random operator histories against a heliofs program, and shrinks those that break a rule.

It exits with status 1 if a rule was broken, and with status 2 if a history has no verdict.
"""

import argparse
import os
import random
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from . import shell
from .checker import RULES
from .runner import Result, Runner, Source, drawn, replayed
from .shrinker import shrink
from .steps import GRAMMAR, OPTIONS, Step, parse, show
from .world import LAB


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError("it must be a whole number above 0")
    return int(text)


def history(text: str) -> list[Step]:
    try:
        return parse(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="histories", description=__doc__)
    add = parser.add_argument
    add("program", type=Path, help="the heliofs program")
    add(
        "--seed", type=int, default=random.randrange(10**9), help="the first seed (default: random)"
    )
    add("--steps", type=positive, default=20, help="the steps before the faults end (default: 20)")
    add("--jobs", type=positive, default=2, help="how many histories run at once (default: 2)")
    add(
        "--shrink",
        type=int,
        default=600,
        metavar="SECONDS",
        help="how long to shrink a failure (default: 600)",
    )
    add(
        "--ignore",
        action="append",
        default=[],
        choices=RULES,
        help="look past a known fault; may be repeated",
    )
    add(
        "--dir",
        type=Path,
        default=Path("chaos-runs/histories"),
        help="where failures keep their logs and disks",
    )
    add = parser.add_mutually_exclusive_group().add_argument
    add(
        "--time",
        type=positive,
        default=600,
        metavar="SECONDS",
        help="start histories for this long (default: 600)",
    )
    add("--seeds", type=positive, help="run this many seeds instead")
    add(
        "--replay",
        type=history,
        metavar="HISTORY",
        help="run these steps, such as 'format fenced; write f1'",
    )
    options = parser.parse_args()
    if not (options.program.is_file() and os.access(options.program, os.X_OK)):
        parser.error(f"{options.program} is not a program; build one with `make build`")
    if os.geteuid() != 0:
        parser.error("histories need namespaces and FUSE; run this as root")
    return options


def say(text: str) -> None:
    """One write, so that the lines of several jobs do not mix."""
    print(f"{text}\n", end="", flush=True)


def smallest(runner: Runner, name: str, failure: Result, seconds: int) -> Result:
    deadline, best = time.monotonic() + seconds, failure

    def fails(steps: Sequence[Step]) -> list[Step] | None:
        nonlocal best
        if time.monotonic() >= deadline or runner.interrupted.is_set():
            return None
        result = runner.run(name, replayed(steps))
        if result.violation and best.violation and result.violation.rule == best.violation.rule:
            best.discard()
            best = result
            return result.steps
        result.discard()
        return None

    shrink(failure.steps, fails)
    return best


def examine(runner: Runner, name: str, source: Source, shrink_seconds: int) -> Result:
    began = time.monotonic()
    result = runner.run(name, source)
    if result.violation:
        say(
            f"{name}: FAILED {result.violation.rule}: {result.violation.message}\n  {show(result.steps)}"
        )
        small = smallest(runner, name, result, shrink_seconds)
        script = shell.script(str(LAB), str(runner.program), show(small.steps), small.script)
        path = small.directory / "reproduce.sh"
        path.write_text(script)
        path.chmod(0o755)
        say(
            f"{name}: {len(small.steps)} steps reproduce it, and the logs are beside {path}\n{script}"
        )
    elif result.error:
        say(
            f"{name}: NO VERDICT: {result.error}\n  {show(result.steps)}\n  the logs are in {result.directory}"
        )
    else:
        rejected = "".join(
            f"\n  `{step}` was rejected: {reason}" for step, reason in result.rejected
        )
        say(f"{name}: passed in {time.monotonic() - began:.0f} s: {show(result.steps)}{rejected}")
        result.discard()
    return result


def search(runner: Runner, options: argparse.Namespace) -> list[Result]:
    seeds = iter(range(options.seed, options.seed + (options.seeds or 10**9)))
    deadline = time.monotonic() + options.time
    results = []

    def work() -> None:
        for seed in seeds:
            if runner.interrupted.is_set() or (not options.seeds and time.monotonic() >= deadline):
                return
            results.append(
                examine(runner, f"seed-{seed}", drawn(seed, options.steps), options.shrink)
            )

    say(f"histories of {options.steps} steps, from seed {options.seed} on")
    with ThreadPoolExecutor(options.jobs) as pool:
        try:
            for job in [pool.submit(work) for _ in range(options.jobs)]:
                job.result()
        finally:
            runner.interrupted.set()
    return results


def coverage(results: Sequence[Result]) -> str:
    """How often each step and each option was drawn. Those that never were are listed too."""
    rows = [f"{'STEP':<18}{'DRAWN':>6}{'REJECTED':>10}{'HISTORIES':>11}"]
    for word in (*GRAMMAR, *OPTIONS):
        counts = [sum(word in (it.kind, *it.arguments) for it in each.steps) for each in results]
        rejected = sum(
            word in (it.kind, *it.arguments) for each in results for it, _ in each.rejected
        )
        label = word if word in GRAMMAR else f"… {word}"
        rows.append(f"{label:<18}{sum(counts):>6}{rejected:>10}{sum(map(bool, counts)):>11}")
    return "\n".join(rows)


def main() -> int:
    options = parse_options()
    options.dir.mkdir(parents=True, exist_ok=True)
    runner = Runner(options.program.resolve(), options.dir.resolve(), frozenset(options.ignore))
    if options.replay:
        results = [examine(runner, "replay", replayed(options.replay), options.shrink)]
    else:
        results = search(runner, options)
    say(coverage(results))
    failed = sum(it.violation is not None for it in results)
    unknown = sum(it.error is not None for it in results)
    say(f"{len(results) - failed - unknown} passed, {failed} failed, {unknown} without a verdict")
    return 1 if failed else 2 if unknown else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
