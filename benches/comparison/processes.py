"""Starts programs inside a sandbox, waits for them, and reads their use of CPU time and memory."""

import os
import re
import shlex
import subprocess
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from .errors import Failure

START_SECONDS_MAX = 60


class Servers:
    """The background processes of a trial. They end with the sandbox."""

    def __init__(self) -> None:
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *command: object) -> subprocess.Popen[bytes]:
        with open(f"{name}.log", "ab") as log:
            self.running[name] = subprocess.Popen(
                list(map(str, command)), stdin=subprocess.PIPE, stdout=log, stderr=log
            )
        return self.running[name]

    def wait(self, name: str) -> None:
        """Waits for a process that was asked to end."""
        if status := self.running.pop(name).wait(START_SECONDS_MAX):
            raise Failure(f"{name} exited with status {status}")

    def check(self) -> None:
        for name, process in self.running.items():
            if (status := process.poll()) is not None:
                lines = Path(f"{name}.log").read_text(errors="replace").splitlines()
                raise Failure("\n".join([f"{name} exited with status {status}", *lines[-5:]]))

    def retry(self, attempt: Callable[[], object]) -> None:
        """Repeats `attempt` until the servers that it needs have started."""
        deadline = time.monotonic() + START_SECONDS_MAX
        while True:
            try:
                attempt()
                return
            except (Failure, ConnectionError):
                self.check()
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.05)


def run(*command: object) -> bytes:
    """Returns the command's output."""
    words = list(map(str, command))
    done = subprocess.run(words, capture_output=True, check=False)
    if done.returncode:
        message = done.stderr.decode(errors="replace").strip()
        raise Failure(f"`{shlex.join(words)}` exited with status {done.returncode}: {message}")
    return done.stdout


def family(pids: Iterable[int]) -> dict[int, list[str]]:
    """The fields after the name in /proc/PID/stat, for these processes and their descendants.

    JuiceFS serves a mount from a child process.
    """
    everyone = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            everyone[int(path.parent.name)] = path.read_text().rpartition(")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            continue  # The process has just exited.
    found = list(pids)
    for parent in found:
        found.extend(pid for pid, fields in everyone.items() if int(fields[1]) == parent)
    return {pid: everyone[pid] for pid in found}


def cpu_seconds(pids: Iterable[int]) -> float:
    ticks = sum(int(fields[11]) + int(fields[12]) for fields in family(pids).values())
    return ticks / os.sysconf("SC_CLK_TCK")


def memory_mib(pid: int, field: str) -> float:
    """A field of /proc/PID/status, for the largest of a process and its descendants.

    The others only supervise the mount, and a sum would count the program's shared pages twice.
    """
    status = "".join(Path(f"/proc/{member}/status").read_text() for member in family([pid]))
    return max(map(int, re.findall(rf"^{field}:\s*(\d+) kB", status, re.MULTILINE))) / 1024
