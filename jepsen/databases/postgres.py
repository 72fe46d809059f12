"""A PostgreSQL server whose whole data directory is on a mount."""

import os
import shutil
import signal
import subprocess
import threading
from contextlib import closing, suppress
from pathlib import Path

from launcher.processes import PATIENCE, Failure, run, start, wait_for

from .clients import SCHEMA, Client, Failed, History, Period
from .pgwire import PostgresConnection

USER = "nobody"
AS_USER = ("setpriv", f"--reuid={USER}", "--regid=nogroup", "--clear-groups")
# The lab has its own /run.
SOCKETS = "/run/postgresql"
RESTART_SECONDS = 0.5
SETTINGS = {
    "listen_addresses": "",
    "unix_socket_directories": SOCKETS,
    # The server then writes pages long before it syncs them, and reads them back meanwhile.
    "shared_buffers": "512kB",
    # A background writer panics when it cannot close a file, and the recovery hides lost pages.
    "bgwriter_lru_maxpages": "0",
    "max_connections": "10",
    # Even a short run then creates, recycles and removes WAL segments.
    "min_wal_size": "2MB",
    "max_wal_size": "16MB",
    # This memory ends with the run's IPC namespace, whereas files in /dev/shm would remain.
    "dynamic_shared_memory_type": "sysv",
    "log_timezone": "UTC",
    "log_min_error_statement": "panic",
}


def programs() -> Path | None:
    """The directory of Debian's newest server, which is not in PATH."""
    servers = Path("/usr/lib/postgresql").glob("*/bin/postgres")
    return max((it.parent for it in servers), key=lambda it: float(it.parent.name), default=None)


def command(name: str, *arguments: str) -> list[str]:
    return [*AS_USER, f"{programs()}/{name}", *arguments]


def connect(timeout: float | None = None) -> PostgresConnection:
    return PostgresConnection(f"{SOCKETS}/.s.PGSQL.5432", USER, timeout)


class Service:
    """Runs the server, and starts it again whenever it exits, like systemd's Restart=always."""

    def __init__(self, data: str) -> None:
        settings = (f"--{name}={value}" for name, value in SETTINGS.items())
        self._command = command("postgres", "-D", data, *settings)
        self._over = threading.Event()
        self._lock = threading.Lock()
        self._server = start("postgres", *self._command)
        threading.Thread(target=self._supervise, daemon=True).start()

    def _supervise(self) -> None:
        while not self._over.wait(RESTART_SECONDS):
            with self._lock:
                if not self._over.is_set() and self._server.poll() is not None:
                    self._server = start("postgres", *self._command)

    def await_ready(self, patience: int) -> None:
        def responds() -> bool:
            try:
                with closing(connect(patience)) as connection:
                    return bool(connection.execute("select 1"))
            except Failed as error:
                raise Failure(f"{error}; see postgres.log") from error

        wait_for("PostgreSQL to start", responds, patience=patience)

    def stop(self, patience: int) -> None:
        with self._lock:
            self._over.set()
        self._server.send_signal(signal.SIGINT)
        wait_for("PostgreSQL to stop", lambda: self._server.poll() is not None, patience=patience)


class Postgres:
    name = "postgres"

    def __init__(self, host: str, mount: str, seed: int, patience: int) -> None:
        self.history = History(self.name)
        self._patience = patience
        data = f"{mount}/{self.name}"
        for directory in (SOCKETS, data):
            os.makedirs(directory, exist_ok=True)
            shutil.chown(directory, USER)
        flags = ("--auth=trust", "--no-locale", "--data-checksums", "--wal-segsize=1")
        # A successful `close` has already committed each file.
        run(*command("initdb", "--no-sync", *flags, data))
        self._service = Service(data)
        self._service.await_ready(patience)
        with closing(connect(patience)) as connection:
            connection.execute(*SCHEMA, "create extension amcheck")
        self.clients = [
            Client(f"{host}{it}", host, self.history, connect, "checkpoint", seed) for it in (1, 2)
        ]

    def verify(self, mount: str) -> None:
        """Moves the server to another mount, and checks everything there."""
        self.stop()
        self.check(mount)

    def stop(self) -> None:
        # A server that is asked to stop during its crash recovery may never do so.
        with suppress(Failure):
            self._service.await_ready(self._patience)
        self._service.stop(self._patience)

    def check(self, mount: str, snapshot: Period | None = None) -> None:
        """Runs a server on the files below `mount` until it has checked everything."""
        data = f"{mount}/{self.name}"
        self._service = Service(data)
        self._service.await_ready(self._patience)
        with closing(connect(self._patience)) as connection:
            self.history.query(mount, connection, snapshot=snapshot)
        thorough = ("--heapallindexed", "--parent-check")
        self._check("pg_amcheck", "--host", SOCKETS, "--username", USER, *thorough, "postgres")
        self._service.stop(self._patience)
        self._check("pg_checksums", "--check", data)

    def _check(self, name: str, *arguments: str) -> None:
        done = subprocess.run(
            command(name, *arguments),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            timeout=PATIENCE,
            check=False,
        )
        self.history.note(f"{name} exited with status {done.returncode}\n{done.stdout}")
        if done.returncode:
            self.history.reject(f"{name} failed: {' '.join(done.stdout.splitlines()[:6])}")
