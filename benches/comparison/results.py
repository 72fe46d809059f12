"""Holds the samples of a run, writes them as JSON, and reads those of an earlier run."""

import dataclasses
import json
import os
import platform
import re
import statistics
from dataclasses import dataclass, field
from pathlib import Path

from launcher.processes import Failure

from .settings import BUILDS, Conditions

# Raise this when a workload changes, so that older files are no longer merged.
FORMAT = 7
# These conditions do not affect the systems whose results are reused.
HELIOFS_ONLY = ("flood_seconds", "mount_flags", "node_flags")


@dataclass
class Trial:
    """The outcome of one group on one system."""

    group: str
    system: str
    version: str
    started: str
    # The values by label and by name, such as "seconds".
    samples: dict[str, dict[str, float]]
    is_saved: bool = False


@dataclass
class Results:
    conditions: Conditions
    trials: list[Trial] = field(default_factory=list)

    def of(self, system: str, label: str) -> list[Trial]:
        return [it for it in self.trials if it.system == system and label in it.samples]

    def median(self, system: str, label: str, name: str = "seconds") -> float | None:
        values = [trial.samples[label][name] for trial in self.of(system, label)]
        return statistics.median(values) if values else None

    def setup(self) -> dict[str, object]:
        """Everything that must be equal for two runs to be comparable."""
        return {"format": FORMAT, "machine": machine(), **dataclasses.asdict(self.conditions)}

    def write(self, path: Path) -> None:
        trials = [dataclasses.asdict(trial) for trial in self.trials]
        path.write_text(json.dumps({"setup": self.setup(), "trials": trials}, indent=1) + "\n")

    def read_saved(self, path: Path) -> list[Trial]:
        """The trials of JuiceFS and of the limits in a file. heliofs is always measured again."""
        try:
            saved = json.loads(path.read_text())
            setup = dict(saved["setup"])
            trials = [Trial(**{**trial, "is_saved": True}) for trial in saved["trials"]]
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise Failure(f"SAVED must be a file that OUT has written: {error!r}") from error
        for name, value in self.setup().items():
            if setup.get(name) != value and name not in HELIOFS_ONLY:
                raise Failure(
                    f"{path} has {name} = {setup.get(name)!r}, but this run has {value!r}; "
                    "use the same settings, or run without SAVED"
                )
        return [trial for trial in trials if trial.system not in BUILDS]


def machine() -> str:
    model = re.search(r"^model name\s*: (.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    cores = len(os.sched_getaffinity(0))
    # Python generates the load, and its standard library is the source tree.
    return (
        f"{cores} cores of {model[1] if model else platform.machine()}, "
        f"Linux {platform.release()}, Python {platform.python_version()}"
    )
