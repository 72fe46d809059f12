"""Runs one test for nextest, and appends its CPU time to a file, for `scripts/test`.

Usage: cpu_time.py FILE PROGRAM ARGUMENT…
"""

import contextlib
import ctypes
import os
import signal
import sys
import time

PR_SET_CHILD_SUBREAPER = 36


def main(report: str, command: list[str]) -> int:
    """Returns the test's exit status."""
    # Mounts detach from the test that started them. Adopting them makes their time count.
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot adopt the test's processes")
    began = time.monotonic()
    # Python ignores these signals, and the test would inherit that.
    test = os.posix_spawn(command[0], command, os.environ, setsigdef=[signal.SIGPIPE, signal.SIGXFSZ])
    ended, status = os.wait()
    while ended != test:
        ended, status = os.wait()
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    # nextest also runs each program to list its tests.
    if "--exact" in command:
        used, elapsed = os.times(), time.monotonic() - began
        name = f"{os.environ['NEXTEST_BINARY_ID']} {command[command.index('--exact') + 1]}"
        with open(report, "a") as file:
            file.write(f"{used.children_user + used.children_system:7.2f} {elapsed:7.2f} {name}\n")
    return os.waitstatus_to_exitcode(status)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
