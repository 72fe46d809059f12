"""Plans the trials, runs them one after another, and prints the results."""

import json
import shutil
import sys
import tempfile
import time
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

from launcher import sandbox
from launcher.processes import Failure
from launcher.programs import version

from . import programs, report, resident, trial
from .results import Results, Trial
from .settings import BUILDS, JUICEFS, LOAD, Settings

# By default, both file systems stop caching when less than this part of the disk is free.
FREE_SPACE_RATIO = 0.1
# Approximately what the caches of all mounts take in the group large.
CACHE_BYTES = 4 << 30

# These groups free gigabytes of memory. A virtual machine may return that to its host, and is then
# slow to use it again. A trial that starts before then has an advantage over the others.
SETTLED_GROUPS = ("large", "dataset", "memory", "scale")


def compare(settings: Settings) -> None:
    sandbox.require_root()
    check_tools(settings)
    results = Results(settings.conditions)
    plan = make_plan(settings, results)
    paths = {name: programs.provide(name, settings) for name in sorted({it for _, it in plan})}
    versions = {name: version(path) for name, path in paths.items() if path}
    failed = []
    cleanup = ExitStack()
    try:
        if settings.conditions.resident:
            print("==> making the free memory resident", file=sys.stderr)
            resident.keep(cleanup)
        for number, (group, system) in enumerate(plan, 1):
            print(f"==> {number} of {len(plan)}: {group} on {system}", file=sys.stderr)
            if system in (*BUILDS, *JUICEFS):
                check_free_space(settings.scratch)
            started = f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC"
            if samples := run_trial(group, system, paths[system], settings):
                release = versions.get(system, "")
                results.trials.append(Trial(group, system, release, started, samples))
            else:
                failed.append(f"{group} on {system}")
            if settings.out:
                results.write(settings.out)
            if group in SETTLED_GROUPS and number < len(plan):
                time.sleep(settings.conditions.settle_seconds)
    finally:
        cleanup.close()
        if results.trials:
            print(report.render(results))
    if failed:
        raise Failure(f"these trials failed and are missing from the results: {', '.join(failed)}")


def make_plan(settings: Settings, results: Results) -> list[tuple[str, str]]:
    """Returns the groups and systems to run, and adds the saved trials that replace the others."""
    saved = results.read_saved(settings.saved) if settings.saved else []
    plan = []
    for group in settings.groups:
        # A system that the user has named runs again, so one figure never mixes two runs.
        reused = [it for it in saved if it.group == group and it.system not in settings.systems]
        results.trials += reused
        done = {it.system for it in reused}
        turns = [(group, system) for system in settings.systems_for(group) if system not in done]
        plan += turns * settings.rounds
    return plan


def check_tools(settings: Settings) -> None:
    tools, files = ["unshare", "ip"], []
    if "programs" in settings.groups:
        tools += ["git", "rsync", "sqlite3", "make", "cc", "ar"]
        files.append(settings.wheel)
    if "commits" in settings.groups:
        tools.append("mkfs.ext4")
    if "space" in settings.groups:
        tools.append("sqlite3")
    if "further" in settings.groups:
        tools += ["dpkg", "dpkg-deb", "dpkg-query", "patch", "sqlite3"]
    missing = [tool for tool in tools if not shutil.which(tool)]
    missing += [str(file) for file in files if not file.exists()]
    if missing:
        raise Failure(f"{missing[0]} is missing; run `scripts/setup bench`")


def check_free_space(scratch: Path) -> None:
    disk = shutil.disk_usage(scratch)
    needed = disk.total * FREE_SPACE_RATIO + CACHE_BYTES
    if disk.free < needed:
        raise Failure(
            f"{scratch} has {disk.free / 2**30:.1f} GiB free, but the disk caches work only with "
            f"{needed / 2**30:.1f} GiB; free some space, or set HELIOFS_SCRATCH to another disk"
        )


def run_trial(
    group: str, system: str, program: Path | None, settings: Settings
) -> dict[str, dict[str, float]] | None:
    """Returns the samples, or None after a failure."""
    with tempfile.TemporaryDirectory(prefix="heliofs-bench.", dir=settings.scratch) as name:
        directory = Path(name)
        if group == "programs":
            shutil.copy(settings.wheel, directory)
        if group == "commits" and (load := programs.provide("null", settings)):
            (directory / LOAD).symlink_to(load)
        if sandbox.run(trial.command(group, system, program, settings.conditions), directory) == 0:
            return dict(json.loads((directory / trial.SAMPLES_FILE).read_text()))
        kept = sandbox.CACHE / "failed" / f"{directory.name}.tar.gz"
        sandbox.save_logs(directory, kept)
        print(f"    logs of the failed trial: {kept}", file=sys.stderr)
        return None
