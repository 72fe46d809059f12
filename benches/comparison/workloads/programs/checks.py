"""Checks what the programs have written, in a local copy of their directory."""

import marshal
import shutil
import stat
import zipfile
from collections.abc import Mapping
from importlib.util import cache_from_source
from pathlib import Path

from launcher.processes import capture

from ...content import expect
from ...settings import WHEEL
from ..steps import parallel
from . import publish
from .inputs import ROW_BYTES, Inputs

PYC_HEADER_BYTES = 16


def download(source: Path, target: Path) -> None:
    """Copies a tree with its permissions. One thread would wait for the bucket at each file."""
    files: dict[str, str] = {}
    shutil.copytree(source, target, copy_function=files.__setitem__)
    parallel(32, lambda name: shutil.copy(name, files[name]), files)


def verify(inputs: Inputs, results: Path) -> None:
    verify_trees(inputs, results)
    verify_packages(inputs, results / "site")

    capture("make", "-s", "-j2", "-C", inputs.directory / "c")
    expect_files(results / "c", files_in(inputs.directory / "c"))

    for name, mode in (("journal.db", "delete"), ("wal.db", "wal")):
        expect_rows(results / name, mode, inputs.transactions)

    published = {path.name: publish.content(path.stem) for path in results.glob("out/*.done")}
    expect("the number of published results", len(published), 2 * inputs.results_per_host)
    expect_files(results / "out", published)


def expect_rows(database: Path, mode: str, rows: int) -> None:
    query = "pragma integrity_check; pragma journal_mode; select count(*), sum(length(x)) from t"
    state = capture("sqlite3", database, query).decode().split()
    expect(f"the state of {database.name}", state, ["ok", mode, f"{rows}|{rows * ROW_BYTES}"])


def verify_trees(inputs: Inputs, results: Path) -> None:
    tree = files_in(inputs.tree)
    committed = capture("git", "-C", inputs.directory / "repo", "rev-parse", "HEAD^{tree}")
    for repository in (results / "tar", results / "clone"):
        expect_files(repository, tree)
        capture("git", "-C", repository, "fsck", "--full")
        found = capture("git", "-C", repository, "rev-parse", "HEAD^{tree}")
        expect(f"the committed tree of {repository}", found, committed)

    sources = sorted(name for name in tree if name.endswith(".py"))
    for name in sources:
        compiled = Path(cache_from_source(str(results / "clone" / name)))
        code = marshal.loads(compiled.read_bytes()[PYC_HEADER_BYTES:])
        expect(f"the code in {compiled}", code, compile(tree[name], name, "exec"))

    for name in sources[: inputs.edits]:
        lines = tree[name].split(b"\n")
        tree[name] = b"\n".join(line.replace(b"import", b"IMPORT", 1) for line in lines)
    expect_files(results / "rsync", tree)


def verify_packages(inputs: Inputs, site: Path) -> None:
    with zipfile.ZipFile(inputs.directory / WHEEL) as wheel:
        # pip rewrites the list of files.
        names = [name for name in wheel.namelist() if not name.endswith("/RECORD")]
        for copy in inputs.copies:
            for name in names:
                path = site / copy / name
                expect(f"the content of {path}", path.read_bytes(), wheel.read(name))
    missed = [path for path in (site, *site.rglob("*")) if not path.stat().st_mode & stat.S_IWGRP]
    expect("what chmod missed", missed, [])


def files_in(directory: Path) -> dict[str, bytes]:
    names = (path.relative_to(directory) for path in directory.rglob("*") if path.is_file())
    return {
        str(name): (directory / name).read_bytes()
        for name in names
        if not {".git", "__pycache__"} & set(name.parts)
    }


def expect_files(directory: Path, expected: Mapping[str, bytes]) -> None:
    found = files_in(directory)
    wrong = sorted(name for name in {*found, *expected} if found.get(name) != expected.get(name))
    expect(f"the list of wrong, missing and extra files in {directory}", wrong, [])
