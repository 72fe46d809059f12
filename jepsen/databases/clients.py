"""The clients of a database, which write and read rows and have every result checked."""

import itertools
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from random import Random
from typing import Protocol

from .checker import EVERY_ROW, Read, Write, as_prefix, digest, violations

# The index has random keys, so that a transaction changes pages all over the file.
SCHEMA = (
    "create table entries(id integer primary key, tag text, touched integer, body text)",
    "create index by_tag on entries(tag)",
)
# The largest body needs TOAST or overflow pages. The largest transaction does not fit SQLite's
# cache, and is too large to be committed with the metadata.
BODY_BYTES = {40: 10, 400: 10, 1500: 5, 12000: 1}
ROWS_PER_TRANSACTION = {1: 20, 4: 15, 16: 4, 150: 1}

Rows = list[list[str]]
# When the command that took a snapshot began and ended.
Period = tuple[float, float]


class Failed(Exception):
    """A request has failed with an unknown outcome, which any fault may cause."""


class Busy(Failed):
    """Another connection has kept the database locked."""


class Damaged(Exception):
    """The database has found wrong data in its files, which no fault may cause."""


class Connection(Protocol):
    def execute(self, *statements: str) -> Rows:
        """Returns the rows of the statements. After an error, the next call connects again."""

    def close(self) -> None: ...


def clock() -> str:
    """The time in the zone of the other logs."""
    return f"{datetime.now(UTC):%T.%f}"[:-3]


class History:
    """What the clients of one database have sent, and the rules that its responses have broken."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.violations: list[str] = []
        self.reads = 0
        self._writes: list[Write] = []
        self._ids = itertools.count()
        self._lock = threading.Lock()

    def note(self, text: str) -> None:
        with open(f"{self.name}.calls", "a") as log:
            log.write(f"{clock()} {text}\n")

    def reject(self, text: str) -> None:
        self.note(f"WRONG: {text}")
        self.violations.append(f"{self.name} at {clock()} UTC: {text}")

    def acknowledged_rows(self) -> int:
        return sum(len(it.rows) for it in self._writes if it.acknowledged is not None)

    def send(self, bodies: list[str]) -> tuple[int, list[int]]:
        """Returns the number of the transaction and the IDs of its rows."""
        with self._lock:
            rows = {next(self._ids): digest(it) for it in bodies}
            self._writes.append(Write(rows, time.monotonic()))
            return len(self._writes) - 1, list(rows)

    def acknowledge(self, number: int) -> None:
        self._writes[number] = replace(self._writes[number], acknowledged=time.monotonic())

    def query(
        self,
        who: str,
        connection: Connection,
        span: range = EVERY_ROW,
        snapshot: Period | None = None,
    ) -> None:
        """Reads the rows in `span` of the database or of a snapshot, and checks them."""
        bounds = f"id between {span.start} and {span.stop - 1}"
        where = "" if span == EVERY_ROW else f" where {bounds}"
        began = time.monotonic()
        rows = connection.execute(f"select id, md5(body) from entries{where}")
        # A damaged row can have any value as its ID. No row is sent with a negative one.
        found = [(int(row) if row.isdecimal() else -1, content) for row, content in rows]
        read = Read(span, found, began, time.monotonic())
        self.note(f"{who} read {len(rows)} rows{where} in {read.ended - began:.3f} s")
        with self._lock:
            self.reads += 1
            writes = list(self._writes)
        if snapshot:
            read = as_prefix(writes, Read(span, found, *snapshot))
        for it in violations(writes, read):
            self.reject(f"in a query of {who}{where}, {it}")


@dataclass
class Tally:
    commits: int = 0
    errors: int = 0
    # Writes that failed for another reason than a lock.
    rejected_writes: int = 0
    last_error: str = "none"


class Client:
    """One connection with a thread that keeps it busy."""

    def __init__(
        self,
        name: str,
        host: str,
        history: History,
        connect: Callable[[], Connection],
        checkpoint: str | None,
        seed: int,
    ) -> None:
        self.name, self.host, self.history = name, host, history
        self.tally = Tally()
        # The client sets `idle` between two requests, for as long as `paused` is set.
        self.paused = self.idle = False
        # The client repeats this instead of its random requests, and clears it once it succeeds.
        self.task: Callable[[Connection], None] | None = None
        self._connect, self._checkpoint = connect, checkpoint
        self._random = Random(f"{seed}/{history.name}/{name}")
        self._newest = 0
        self._over = threading.Event()
        # A call that hangs on a mount must not keep the run from reporting it.
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __str__(self) -> str:
        return f"{self.history.name} client {self.name}"

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._over.set()

    def is_running(self) -> bool:
        return self._thread.is_alive()

    def read_all(self, connection: Connection) -> None:
        self.history.query(self.name, connection)

    def checkpoint(self, connection: Connection) -> None:
        if self._checkpoint:
            connection.execute(self._checkpoint)
            self.history.note(f"{self.name} ran a checkpoint")

    def _run(self) -> None:
        connection = self._connect()
        # The pauses let other clients get the lock, and keep the table small in a long run.
        while not self._over.wait(self._random.uniform(0.01, 0.08)):
            self.idle = self.paused
            if self.idle:
                continue
            try:
                self._step(connection)
            except Damaged as error:
                self.history.reject(f"{self.name} was told of damage: {error}")
            except Failed as error:
                self.tally.errors += 1
                self.tally.last_error = str(error)
                self.history.note(f"{self.name} failed: {error}")
        connection.close()

    def _step(self, connection: Connection) -> None:
        if self.task:
            self.task(connection)
            self.task = None
        elif self._random.random() < 0.25:
            middle = self._random.choice([self._newest, self._random.randint(0, self._newest)])
            self.history.query(self.name, connection, range(max(0, middle - 400), middle + 400))
        else:
            self._write(connection)

    def _draw(self, weights: dict[int, int]) -> int:
        return self._random.choices(list(weights), list(weights.values()))[0]

    def _write(self, connection: Connection) -> None:
        sizes = [self._draw(BODY_BYTES) for _ in range(self._draw(ROWS_PER_TRANSACTION))]
        bodies = [self._random.randbytes(it // 2).hex() for it in sizes]
        old = self._random.randint(0, self._newest)
        number, ids = self.history.send(bodies)
        values = ", ".join(f"({row}, '{it[:32]}', 0, '{it}')" for row, it in zip(ids, bodies))
        self.history.note(f"{self.name} sends rows {ids[0]} to {ids[-1]}")
        try:
            connection.execute(
                "begin",
                f"insert into entries values {values}",
                # This rewrites a page whose rows were acknowledged long ago.
                f"update entries set touched = touched + 1 where id = {old}",
                "commit",
            )
        except Failed as error:
            self.tally.rejected_writes += not isinstance(error, Busy)
            raise
        self.history.acknowledge(number)
        self.history.note(f"{self.name} committed rows {ids[0]} to {ids[-1]}")
        self._newest = ids[-1]
        self.tally.commits += 1
