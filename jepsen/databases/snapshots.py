"""Takes snapshots of running databases, and checks that each recovers to one of their moments.

The databases run on a Kubernetes claim. The command and the CSI driver take turns, mounts compact
meanwhile, and some snapshots are taken during a leader change.
"""

import os
import time
from threading import Thread

from differential.cluster import Cluster, mount_directly
from differential.pods import call, encode, publish
from differential.runner import say
from launcher.processes import run, wait_for

from .clients import Period, clock
from .postgres import Postgres
from .runner import COMMITS_AS_PROGRESS, ERRORS, Database, Settings
from .sqlite import Sqlite

CLAIM = "kubernetes/claim/data"
LEADER_CHANGE_EVERY = 3


class SnapshotRunner:
    def __init__(self, settings: Settings, count: int) -> None:
        self._settings, self._count = settings, count
        os.umask(0o022)
        os.chmod(".", 0o711)
        flags = [*settings.mount_flags, "--compact-interval=2s"]
        self._cluster = Cluster(settings.program, 3, "a", flags, encrypt=False, attach=publish)
        whole = mount_directly(settings.program, self._cluster.url, "c", flags)
        whole.worker()
        self._root = os.path.abspath(whole.path)
        self._databases = [self._create(it) for it in settings.databases]
        self._clients = [it for database in self._databases for it in database.clients]

    def _create(self, name: str) -> Database:
        settings, claim = self._settings, os.path.abspath(self._cluster.mounts["a"].path)
        run("mkdir", f"{claim}/{name}")
        if name == "postgres":
            return Postgres("a", claim, settings.seed, settings.patience)
        mode = "wal" if name == "sqlite-wal" else "delete"
        return Sqlite(name, mode, [("a", claim)] * 2, settings.seed)

    def run(self) -> bool:
        """Returns whether everything was right."""
        try:
            for path, period in self._take_all():
                self._check(path, period)
        except ERRORS as error:
            say(f"FAILED: {error}")
            return False
        wrong = [it for database in self._databases for it in database.history.violations]
        for violation in wrong[:10]:
            say(f"FAILED: {violation}")
        rows = sum(it.history.acknowledged_rows() for it in self._databases)
        say(f"{self._count} snapshots, {rows} acknowledged rows, {len(wrong)} wrong")
        return not wrong

    def _take_all(self) -> list[tuple[str, Period]]:
        for client in self._clients:
            client.start()
        taken = []
        for number in range(1, self._count + 1):
            self._await_commits()
            change = Thread(target=self._cluster.transfer)
            if number % LEADER_CHANGE_EVERY == 0:
                change.start()
            began = time.monotonic()
            taken.append((self._take(number), (began, time.monotonic())))
            say(f"{clock()} took {taken[-1][0]} in {time.monotonic() - began:.1f} s")
            if change.ident:
                change.join()
        for client in self._clients:
            client.stop()
        wait_for("the clients to stop", lambda: not any(it.is_running() for it in self._clients))
        for database in self._databases:
            if isinstance(database, Postgres):
                database.stop()
        return taken

    def _await_commits(self) -> None:
        goals = {it: it.tally.commits + COMMITS_AS_PROGRESS for it in self._clients}
        wait_for("commits", lambda: all(it.tally.commits >= goal for it, goal in goals.items()))

    def _take(self, number: int) -> str:
        """Returns the snapshot's path in the volume."""
        name = f"snapshot-{number}"
        if number % 2:
            source = f"{self._root}/{CLAIM}"
            run(self._settings.program, "snapshot", "create", source, "--name", name)
            return f".snapshots/{name}"
        before = set(os.listdir(f"{self._root}/kubernetes"))
        request = encode({1: f"vol/{CLAIM}", 2: name})
        call("a/controller.sock", "Controller/CreateSnapshot", request)
        (directory,) = set(os.listdir(f"{self._root}/kubernetes")) - before
        return f"kubernetes/{directory}/data"

    def _check(self, path: str, period: Period) -> None:
        program, copy = self._settings.program, f"{self._root}/copy-of-{path.replace('/', '-')}"
        run(program, "clone", f"{self._root}/{path}", copy)
        # A snapshot is as private as its claim.
        os.chmod(copy, 0o755)
        for database in self._databases:
            database.check(copy, period)
        run(program, "rmr", copy)
        say(f"{clock()} checked {path}")
