"""A SQLite database on mounts, of which each connection is a process of its own."""

import json
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial

from .clients import SCHEMA, Busy, Client, Failed, History, Period, Rows


class SqliteConnection:
    """It never raises `Damaged`, because SQLite also reports EIO from a read as SQLITE_CORRUPT."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._process: subprocess.Popen[str] | None = None

    def execute(self, *statements: str) -> Rows:
        if not self._process:
            command = [sys.executable, "-m", "databases.sqlite_process", self._path]
            pipe = subprocess.PIPE
            self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)
        process = self._process
        assert process.stdin and process.stdout
        with suppress(BrokenPipeError):
            print(json.dumps(statements), file=process.stdin, flush=True)
        line = process.stdout.readline()
        if not line.endswith("\n"):
            # In WAL mode, the index is a shared mapping, which reports an error with SIGBUS.
            self.close()
            raise Failed(f"the process exited with status {process.returncode}")
        response = json.loads(line)
        if error := response.get("error"):
            raise (Busy if error.startswith("SQLITE_BUSY") else Failed)(error)
        rows: Rows = response["rows"]
        return rows

    def close(self) -> None:
        if self._process:
            self._process.communicate()
        self._process = None


class Sqlite:
    def __init__(self, name: str, mode: str, mounts: Sequence[tuple[str, str]], seed: int) -> None:
        """Each of `mounts` is the host of a client and its mount point."""
        self.name, self.history = name, History(name)
        with closing(self._connect(mounts[0][1])) as connection:
            if connection.execute(f"pragma journal_mode = {mode}", *SCHEMA) != [[mode]]:
                raise Failed(f"SQLite did not accept the journal mode {mode}")
        checkpoint = "pragma wal_checkpoint" if mode == "wal" else None
        self.clients: list[Client] = []
        for number, (host, mount) in enumerate(mounts, 1):
            name, connect = f"{host}{number}", partial(self._connect, mount)
            self.clients.append(Client(name, host, self.history, connect, checkpoint, seed))

    def _connect(self, mount: str) -> SqliteConnection:
        return SqliteConnection(f"{mount}/{self.name}/db")

    def verify(self, mount: str) -> None:
        """Checks everything through another mount."""
        self.check(mount)

    def check(self, mount: str, snapshot: Period | None = None) -> None:
        with closing(self._connect(mount)) as connection:
            findings = [it for (it,) in connection.execute("pragma integrity_check(5)")]
            self.history.note(f"integrity_check returned {findings}")
            if findings != ["ok"]:
                self.history.reject(f"integrity_check failed: {' '.join(findings)}")
            self.history.query(mount, connection, snapshot=snapshot)
