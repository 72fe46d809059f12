"""Runs one group of workloads on one system. This is the command inside a sandbox."""

import dataclasses
import json
import sys
from collections.abc import Callable
from pathlib import Path

from launcher.processes import Failure

from . import systems
from .settings import Conditions
from .workloads import (
    commits,
    dataset,
    far,
    flood,
    further,
    large,
    memory,
    names,
    programs,
    scale,
    sizes,
    space,
    tree,
    waiting,
)

SAMPLES_FILE = "samples.json"

WORKLOADS: dict[str, Callable[[systems.System], None]] = {
    "large": large.run,
    "dataset": dataset.run,
    "tree": tree.run,
    "names": names.run,
    "far": far.run,
    "programs": programs.run,
    "further": further.run,
    "memory": memory.run,
    "scale": scale.run,
    "waiting": waiting.run,
    "commits": commits.run,
    "flood": flood.run,
    "sizes": sizes.run,
    "space": space.run,
}


def command(group: str, name: str, program: Path | None, conditions: Conditions) -> list[str]:
    encoded = json.dumps(dataclasses.asdict(conditions))
    return [sys.executable, "-m", __name__, group, name, str(program or ""), encoded]


def run(group: str, name: str, program: str, conditions: str) -> None:
    system = systems.BY_NAME[name](program, group, Conditions(**json.loads(conditions)))
    system.start()
    WORKLOADS[group](system)
    system.servers.check()
    # The samples count only now that everything has been verified.
    Path(SAMPLES_FILE).write_text(json.dumps(system.samples))


if __name__ == "__main__":
    try:
        run(*sys.argv[1:])
    except Failure as failure:
        sys.exit(f"error: {failure}")
