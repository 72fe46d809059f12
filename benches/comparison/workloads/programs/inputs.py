"""Prepares the inputs of the programs on the local disk."""

import shutil
import sysconfig
from pathlib import Path

from launcher.processes import capture

from ...settings import WHEEL

PACKAGES = ("asyncio", "email", "encodings", "json", "logging", "multiprocessing", "xml")
ROW_BYTES = 300

# Maintenance would continue in the background while the next program runs.
GIT_CONFIG = """\
[user]
name = Benchmark
email = benchmark@example.com
[maintenance]
auto = false
"""


def inserts(rows: int) -> str:
    """A script for SQLite that adds each row in a transaction of its own."""
    return "create table t(x);\n" + f"insert into t values (randomblob({ROW_BYTES}));\n" * rows


class Inputs:
    def __init__(self, directory: Path, scale: int) -> None:
        self.directory = directory
        self.tree = directory / "tree"
        self.copies = [str(number) for number in range(scale)]
        self.edits = 100 * scale
        self.c_files = 40 * scale
        self.transactions = 100 * scale
        self.results_per_host = 100 * scale

    def prepare(self) -> None:
        self.prepare_tree()
        capture("tar", "cf", self.directory / "tree.tar", "-C", self.tree, ".")
        # The current directory is the sandbox's home.
        Path(".gitconfig").write_text(GIT_CONFIG)
        repository = shutil.copytree(self.tree, self.directory / "repo")
        for command in ("init -q", "add .", "commit -qm all"):
            capture("git", "-C", repository, *command.split())

        sources = self.directory / "c"
        sources.mkdir()
        for number in range(self.c_files):
            (sources / f"{number}.c").write_text(f"char table{number}[9000] = {{1}};\n")
        (sources / "Makefile").write_text(
            "all.a: $(patsubst %.c,%.o,$(sort $(wildcard *.c)))\n\tar rcD $@ $^\n"
        )

        (self.directory / "inserts.sql").write_text(inserts(self.transactions))
        shutil.copy(Path(__file__).with_name("publish.py"), self.directory)
        shutil.copy(WHEEL, self.directory)

    def prepare_tree(self) -> None:
        library = Path(sysconfig.get_path("stdlib"))
        compiled = shutil.ignore_patterns("__pycache__")
        for copy in self.copies:
            for package in PACKAGES:
                target = self.tree / f"{copy}-{package}"
                shutil.copytree(library / package, target, ignore=compiled)
                # Git would store equal files only once.
                for path in target.rglob("*.py"):
                    path.write_bytes(path.read_bytes() + f"# {copy}\n".encode())
