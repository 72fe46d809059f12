"""Runs the rows inside the sandbox, and writes each result to a file."""

import json
import resource
import signal
import sys
import time
import traceback
from pathlib import Path

from launcher.processes import Failure

from .bench import Bench
from .progress import phase
from .report import Result, render
from .rows import ROWS
from .settings import Settings

# More than the longest patience of a row, which is that of `fsck`.
ROW_SECONDS_MAX = 720


def give_up(*_: object) -> None:
    raise Failure("the row did not finish in time")


def run_row(name: str, bench: Bench) -> Result:
    result = Result()
    try:
        signal.alarm(bench.settings.scaled(ROW_SECONDS_MAX, least=ROW_SECONDS_MAX))
        with bench.cleanup:
            ROWS[name].run(bench, result)
            phase("Clean up")
    except Exception as error:  # noqa: BLE001 (No row may stop the others.)
        # An error of the cleanup would otherwise hide the one that caused it.
        if error.__context__ or not isinstance(error, Failure):
            traceback.print_exc()
        result.errors.append(str(error) or repr(error))
    finally:
        signal.alarm(0)
    if result.errors:
        result.verdict = "failed"
    return result


def main() -> None:
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    signal.signal(signal.SIGALRM, give_up)
    bench = Bench(Settings(**json.loads(sys.argv[1])))
    for name in bench.settings.rows:
        print(f"==> {name}", flush=True)
        began = time.monotonic()
        result = run_row(name, bench)
        result.write(Path(f"{name}.result"))
        took = time.monotonic() - began
        print(f"    {result.verdict} after {took:.0f} s\n")
        print(render({name: result}, ROWS), flush=True)


if __name__ == "__main__":
    main()
