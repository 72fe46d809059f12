"""Runs the rows inside the sandbox, and writes each result to a file."""

import json
import os
import resource
import signal
import sys
import time
import traceback
from pathlib import Path

from comparison.errors import Failure
from comparison.systems import ENVIRONMENT

from .bench import Bench
from .report import Result
from .rows import ROWS
from .settings import Settings


def give_up(*_: object) -> None:
    raise TimeoutError("the row did not finish in time")


def run_row(name: str, bench: Bench) -> Result:
    result = Result()
    try:
        signal.alarm(bench.settings.scaled(1800, least=600))
        with bench.cleanup:
            ROWS[name].run(bench, result)
    except Exception as error:  # noqa: BLE001 (No row may stop the others.)
        if not isinstance(error, Failure):
            traceback.print_exc()
        result.errors.append(str(error) or repr(error))
    finally:
        signal.alarm(0)
    if result.errors:
        result.verdict = "failed"
    return result


def main() -> None:
    os.environ.update(ENVIRONMENT)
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
        print(f"    {result.verdict} after {took:.0f} s:", result.measured, *result.errors[:1])


if __name__ == "__main__":
    main()
