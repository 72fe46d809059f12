"""The group `programs`: unmodified everyday programs, on two mounts that stand for two hosts."""

import os
from pathlib import Path

from ...content import expect
from ...systems import System
from . import checks, hosts
from .inputs import Inputs

REMOVED = ("site", "tar", "clone")


def scripts(inputs: Inputs) -> dict[str, str]:
    """The scripts by label. A and B are one directory on two mounts, and S has the inputs."""
    each_copy = f"for copy in {' '.join(inputs.copies)}"
    return {
        "tar x": 'mkdir "$A/tar"; tar xf "$S/tree.tar" -C "$A/tar"',
        "rsync -a": 'rsync -a "$S/tree/" "$A/rsync/"',
        "diff -r on the other host": 'diff -rq "$S/tree" "$B/rsync" >&2',
        f"sed -i on {inputs.edits:,} files": (
            "find \"$A/rsync\" -name '*.py' | LC_ALL=C sort"
            f" | sed -n 1,{inputs.edits}p | xargs -d '\\n' sed -i s/import/IMPORT/"
        ),
        "git clone": 'git clone -q "file://$S/repo" "$A/clone"',
        "git status on the other host": 'git -C "$B/clone" status --short',
        "git add and commit": 'cd "$A/tar"; git init -q; git add .; git commit -qm all',
        "pip install": (
            f'{each_copy}; do "$PYTHON" -m pip install -q --no-index'
            ' --target "$A/site/$copy" "$S"/*.whl; done'
        ),
        "python import on the other host": (
            f"{each_copy}; do PYTHONPATH=$B/site/$copy \"$PYTHON\" -S -c 'import setuptools'; done"
        ),
        "python compileall": '"$PYTHON" -m compileall -q "$A/clone" >&2',
        f"make -j2 of {inputs.c_files:,} C files": 'cp -r "$S/c" "$A/c"; make -s -j2 -C "$A/c"',
        f"SQLite, {inputs.transactions:,} transactions": (
            'sqlite3 "$A/journal.db" <"$S/inserts.sql"'
        ),
        f"SQLite with a WAL, {inputs.transactions:,} transactions": (
            'sqlite3 -cmd "pragma journal_mode=wal" "$A/wal.db" <"$S/inserts.sql" >&2'
        ),
        f"two hosts publish {2 * inputs.results_per_host:,} results": (
            'mkdir "$A/out"; printf "%s\\0" "$A/out" "$B/out"'
            f' | xargs -0 -P2 -n1 "$PYTHON" "$S/publish.py" {inputs.results_per_host}'
        ),
        "chmod -R on the other host": 'chmod -R g+w "$B/site"',
    }


def run(system: System) -> None:
    # With a mask such as 002, chmod would have nothing to change.
    os.umask(0o022)
    inputs = Inputs(Path("inputs").absolute(), system.conditions.programs_scale)
    inputs.prepare()
    hosts.mount(system, inputs.directory)
    for label, script in scripts(inputs).items():
        hosts.measure(system, label, script)

    # The results must be checked before their removal.
    results = hosts.download(system)
    kept = set(os.listdir(results)) - set(REMOVED)
    checks.verify(inputs, results)

    hosts.measure(system, "rm -r on the other host", f'cd "$B"; rm -r {" ".join(REMOVED)}')
    expect("what rm left", set(os.listdir(system.mount() / "work")), kept)
