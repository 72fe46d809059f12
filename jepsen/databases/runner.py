"""Runs the databases side by side on one cluster, injects faults, and waits for them to recover."""

import os
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from threading import Thread

from differential.cluster import Cluster, mount_directly
from differential.runner import say
from launcher.processes import Failure, run, wait_for

from .clients import Client, Damaged, Failed, clock
from .faults import SESSION_TIMEOUT, Operator
from .plan import Fault, layout_of, rounds
from .postgres import Postgres
from .sqlite import Sqlite

DATABASES = ("postgres", "sqlite-journal", "sqlite-wal")
# One of a client's commits may have begun before the fault.
COMMITS_AS_PROGRESS = 3
# A keeper gives up after five crashes within a minute.
CRASHES_PER_MINUTE = 3
FRESH_HOST = "fresh"
ERRORS = (Failure, Failed, Damaged, subprocess.TimeoutExpired)

Database = Postgres | Sqlite


@dataclass(frozen=True)
class Settings:
    program: str
    seed: int
    seconds: int
    databases: list[str]
    faults: list[str]
    mount_flags: list[str]
    patience: int


class Abort(Exception):
    """A client has found a wrong result, so further faults would only obscure its cause."""


class Runner:
    def __init__(self, settings: Settings) -> None:
        self._settings, self._layout = settings, layout_of(settings.seed)
        self._failures: list[str] = []
        self._injected: list[str] = []
        self._crashes: list[float] = []
        os.umask(0o022)
        os.chmod(".", 0o711)
        flags = settings.mount_flags
        if self._layout.flush_age and not any(it.startswith("--flush-age") for it in flags):
            flags = [*flags, f"--flush-age={self._layout.flush_age}"]
        options = " ".join(flags) or "the default options"
        say(f"mounting with {options}; PostgreSQL is on mount {self._layout.postgres}")
        self._cluster = Cluster(
            settings.program,
            nodes=3 if "leader" in settings.faults else 1,
            hosts=self._layout.hosts,
            mount_flags=flags,
            encrypt=False,
            attach=mount_directly,
            node_flags=["--session-timeout", SESSION_TIMEOUT],
        )
        self._operator = Operator(settings.program, self._cluster)
        self._databases = [self._create(it) for it in settings.databases]
        self._clients = [it for database in self._databases for it in database.clients]

    def _path(self, host: str) -> str:
        return os.path.abspath(self._cluster.mounts[host].path)

    def _create(self, name: str) -> Database:
        settings, postgres = self._settings, self._layout.postgres
        run("mkdir", f"{self._path('a')}/{name}")
        self._operator.limit(name)
        if name == "postgres":
            return Postgres(postgres, self._path(postgres), settings.seed, settings.patience)
        # WAL mode needs shared memory, and therefore one host.
        mode, hosts = ("wal", "aa") if name == "sqlite-wal" else ("delete", "ab")
        return Sqlite(name, mode, [(it, self._path(it)) for it in hosts], settings.seed)

    def run(self) -> bool:
        """Returns whether everything was right."""
        for client in self._clients:
            client.start()
        try:
            self._disturb()
        except Abort:
            pass
        except ERRORS as error:
            self._failures.append(str(error))
        # This also runs after a failure, to show whether the damage lasts.
        try:
            self._verify()
        except ERRORS as error:
            self._failures.append(f"the final checks did not finish: {error}")
        return self._report()

    def _disturb(self) -> None:
        """Returns once the time is over and every kind of fault has happened."""
        settings = self._settings
        self._await_recovery("the start")
        deadline = time.monotonic() + settings.seconds
        for number, faults in enumerate(rounds(settings.seed, settings.faults)):
            for fault in faults:
                if number and time.monotonic() >= deadline:
                    return
                time.sleep(self._delay(fault))
                self._abort_if_wrong()
                say(f"{clock()} {fault}")
                self._injected.append(fault.kind)
                self._inject(fault)
                self._await_recovery(f"the fault `{fault}`")

    def _delay(self, fault: Fault) -> float:
        if fault.kind.endswith("crash") and len(self._crashes) >= CRASHES_PER_MINUTE:
            return max(fault.delay, self._crashes[-CRASHES_PER_MINUTE] + 60 - time.monotonic())
        return fault.delay

    def _crash(self, hosts: Sequence[str]) -> None:
        for host in hosts:
            self._cluster.mounts[host].crash()
        self._crashes.append(time.monotonic())

    def _fill_quotas(self, free_kib: int) -> None:
        before = {it: it.tally.rejected_writes for it in self._clients}
        try:
            self._await(
                "the full quotas to reject a write",
                self._clients,
                lambda it: it.tally.rejected_writes > before[it],
                # A database frees space when it removes a journal or a WAL segment.
                meanwhile=lambda: self._operator.fill(free_kib),
            )
        finally:
            for name in self._settings.databases:
                self._operator.limit(name)

    def _inject(self, fault: Fault) -> None:
        if fault.kind == "crash":
            self._crash(fault.hosts)
        elif fault.kind == "idle-crash":
            # A busy server often fails to write its WAL, and its recovery then hides lost pages.
            for client in self._clients:
                client.paused = True
            self._await("the clients to pause", self._clients, lambda it: it.idle)
            self._crash(fault.hosts)
            for client in self._clients:
                client.paused = False
        elif fault.kind == "evict":
            for host in fault.hosts:
                self._operator.evict(host)
        elif fault.kind == "freeze":
            with self._operator.expired(fault.hosts):
                # A frozen lock holder wakes up to a database that another host has changed.
                others = [it for it in self._clients if it.host not in fault.hosts]
                self._await_commits(others, f"during the fault `{fault}`")
        elif fault.kind == "quota":
            self._fill_quotas(fault.free_kib)
        elif fault.kills:
            self._cluster.kill_leader()
        else:
            self._cluster.transfer()

    def _await_recovery(self, event: str) -> None:
        began = time.monotonic()
        for client in self._clients:
            client.task = client.read_all
        self._await(f"a query after {event}", self._clients, lambda it: not it.task)
        self._await_commits(self._clients, f"after {event}")
        # This comes last, because a failed sync makes PostgreSQL restore lost pages from its WAL.
        for client in self._clients:
            client.task = client.checkpoint
        self._await(f"a checkpoint after {event}", self._clients, lambda it: not it.task)
        say(f"{clock()}   all clients made progress within {time.monotonic() - began:.1f} s")

    def _await_commits(self, clients: Sequence[Client], when: str) -> None:
        goals = {it: it.tally.commits + COMMITS_AS_PROGRESS for it in clients}
        self._await(f"commits {when}", clients, lambda it: it.tally.commits >= goals[it])

    def _await(
        self,
        what: str,
        clients: Sequence[Client],
        done: Callable[[Client], bool],
        meanwhile: Callable[[], None] = lambda: None,
    ) -> None:
        def all_done() -> bool:
            self._abort_if_wrong()
            meanwhile()
            if late := [it for it in clients if not done(it)]:
                lines = (f"\n  {it}, whose last error is {it.tally.last_error}" for it in late)
                raise Failure("".join(lines))
            return True

        wait_for(what, all_done, patience=self._settings.patience)

    def _abort_if_wrong(self) -> None:
        if any(it.history.violations for it in self._databases):
            raise Abort
        if dead := [str(it) for it in self._clients if not it.is_running()]:
            self._failures.append(f"{' and '.join(dead)} ended with an exception")
            raise Abort

    def _verify(self) -> None:
        for client in self._clients:
            client.stop()
        wait_for(
            "the last requests of the clients",
            lambda: not any(it.is_running() for it in self._clients),
            patience=self._settings.patience,
        )
        say(f"{clock()} checking the databases through a fresh mount")
        self._cluster.add_mount(FRESH_HOST)
        # Unlike a pool's threads, these do not delay the exit if a call hangs.
        checks = [Thread(target=self._check, args=[it], daemon=True) for it in self._databases]
        for check in checks:
            check.start()
        # PostgreSQL may need the patience to stop, to start and to stop again.
        patience = 4 * self._settings.patience
        wait_for("the checks", lambda: not any(it.is_alive() for it in checks), patience=patience)

    def _check(self, database: Database) -> None:
        try:
            database.verify(self._path(FRESH_HOST))
        except Exception as error:  # noqa: BLE001 - A check that did not finish must never pass.
            database.history.reject(f"the check through a fresh mount failed: {error!r}")

    def _report(self) -> bool:
        for database in self._databases:
            history = database.history
            errors = sum(it.tally.errors for it in database.clients)
            counts = f"{history.acknowledged_rows()} acknowledged rows, {history.reads} queries"
            say(f"{database.name}: {counts}, {errors} errors, {len(history.violations)} wrong")
            # The first ones show how it began, and the last ones what the final checks found.
            self._failures += history.violations[:2] + history.violations[2:][-3:]
        counted = (f"{self._injected.count(it)} {it}" for it in self._settings.faults)
        say(f"faults: {', '.join(counted)}")
        for failure in self._failures:
            say(f"FAILED: {failure}")
        for host in self._layout.hosts if self._failures else ():
            try:
                say(f"losses of mount {host}:\n{self._cluster.mounts[host].losses().rstrip()}")
            except ERRORS as error:
                say(f"mount {host} does not list its losses: {error}")
        return not self._failures
