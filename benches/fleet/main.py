"""Reads the settings, runs the rows in a sandbox, and prints and saves their results."""

import argparse
import dataclasses
import json
import os
import resource
import shutil
import sys
import tempfile
import time
from pathlib import Path

from comparison.results import machine
from launcher import sandbox
from launcher.processes import Failure
from launcher.programs import TARGET, provide, version

from . import report
from .rows import ROWS
from .settings import LOAD, Settings

DISK_BYTES_PER_FILE = 1000
# The leader has two connections for each client, and more while they reconnect.
DESCRIPTORS = 4096


def load_setting(text: str) -> tuple[str, float]:
    name, _, value = text.partition("=")
    if name not in LOAD:
        raise argparse.ArgumentTypeError(f"{name} is not one of: {' '.join(LOAD)}")
    if not 0 < float(value) <= 3600:
        raise argparse.ArgumentTypeError(f"{name} must be above 0 and at most 3600")
    return name, float(value)


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("fleet", description="Measures many clients and many files.")
    parser.add_argument("rows", nargs="*", help=f"any of: {' '.join(ROWS)}")
    parser.add_argument("--scale", type=float, default=1, help="1 is 1,000 clients and 20M files")
    parser.add_argument("--mounts", type=int, help="the FUSE mounts that work beside the clients")
    parser.add_argument("--files", type=int, help="the size of the large volume")
    parser.add_argument("--keep", type=Path, help="a directory that keeps the generated volumes")
    parser.add_argument(
        "--load", type=load_setting, action="append", default=[], metavar="NAME=VALUE"
    )
    parser.add_argument("--node-config", type=Path, help="a configuration file for all nodes")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", type=Path, default=TARGET / "fleet.json", help="the JSON results")
    parser.add_argument("--heliofs", help="a prebuilt heliofs")
    parser.add_argument("--heliofs-load", help="a prebuilt heliofs-load, which runs the clients")
    given = parser.parse_args(arguments)
    if unknown := set(given.rows) - set(ROWS):
        parser.error(f"there is no row {min(unknown)}; choose from: {' '.join(ROWS)}")
    if not 0.001 <= given.scale <= 10:
        parser.error("the scale must be from 0.001 to 10")
    if given.mounts is None:
        given.mounts = max(2, round(40 * given.scale))
    if given.mounts < 1:
        parser.error("at least one mount is needed")
    if given.files is None:
        given.files = round(20_000_000 * given.scale)
    if given.files < 1000:
        parser.error("at least 1000 files are needed")
    return given


def benchmark(given: argparse.Namespace) -> None:
    sandbox.require_root()
    scratch = Path(os.environ.get("HELIOFS_SCRATCH") or tempfile.gettempdir()).absolute()
    if shutil.disk_usage(scratch).free < (needed := DISK_BYTES_PER_FILE * given.files):
        raise Failure(f"{scratch} needs {needed / 1e9:g} GB free; set HELIOFS_SCRATCH")
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < (wanted := DESCRIPTORS * given.scale):
        raise Failure(f"the hard limit of open files is too low; run ulimit -n {wanted:.0f}")
    keep = str(given.keep.absolute()) if given.keep else ""
    if keep:
        os.makedirs(keep, exist_ok=True)
    rows = [name for name in ROWS if name in given.rows or not given.rows]
    load = LOAD | dict(given.load)
    node_config = given.node_config.read_text() if given.node_config else ""
    heliofs = provide(given.heliofs, "heliofs", "heliofs")
    clients = ""
    if any(ROWS[name].needs_clients for name in rows):
        clients = provide(given.heliofs_load, "heliofs-benches", "heliofs-load")
    settings = dataclasses.asdict(
        Settings(
            heliofs,
            clients,
            given.scale,
            given.mounts,
            given.seed,
            rows,
            given.files,
            keep,
            load,
            node_config,
        )
    )
    setup = {"machine": machine(), "version": version(Path(heliofs)), **settings}
    given.out.parent.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    with (
        open(given.out, "w") as out,
        tempfile.TemporaryDirectory(prefix="heliofs-fleet.", dir=scratch) as name,
    ):
        directory = Path(name)
        try:
            sandbox.run([sys.executable, "-m", "fleet.trial", json.dumps(settings)], directory)
        finally:
            results = {row: report.Result.read(directory / f"{row}.result") for row in rows}
            seconds = round(time.monotonic() - began)
            saved = {row: dataclasses.asdict(result) for row, result in results.items()}
            json.dump({"setup": setup, "seconds": seconds, "rows": saved}, out, indent=1)
            print(f"Scale {given.scale:g}, seed {given.seed}, {seconds} s on {machine()}")
            print("Load:", *(f"{key}={value:g}" for key, value in load.items()))
            print(f"Node settings: {' '.join(node_config.split()) or 'the defaults'}\n")
            print(report.render(results, ROWS))
            logs = given.out.with_suffix(".logs.tar.gz")
            if failed := [row for row, result in results.items() if result.verdict != "met"]:
                sandbox.save_logs(directory, logs)
    if failed:
        raise Failure(f"these rows did not meet their target: {' '.join(failed)}; see {logs}")
