"""Reads the CPU time, the memory and the metrics of running processes."""

import os
import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from .processes import fetch


def scrape(port: int) -> dict[str, float]:
    """The metrics at a port, each summed over its labels."""
    sums: dict[str, float] = defaultdict(float)
    for line in fetch(port, "/metrics").splitlines():
        if line.startswith("heliofs_"):
            name, _, value = line.rpartition(" ")
            sums[name.partition("{")[0]] += float(value)
    return dict(sums)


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
