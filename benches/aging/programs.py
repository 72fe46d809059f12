"""The programs that age a volume. None of them makes it hold more as time goes by."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

ROWS, ROW_BYTES = 3300, 3900
SOURCE_FILES = 400
LOGS, LINE_BYTES = 4, 100


def create_database(path: Path, random: Random) -> None:
    """It has about 13 MB, with one row in each page."""
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("create table rows(id integer primary key, body blob)")
        rows = ((row, random.randbytes(ROW_BYTES)) for row in range(ROWS))
        database.executemany("insert into rows values (?, ?)", rows)


def update_database(path: Path, random: Random, rows: int) -> None:
    """Updates random rows in one transaction."""
    with closing(sqlite3.connect(path)) as database, database:
        updates = [(random.randbytes(ROW_BYTES), random.randrange(ROWS)) for _ in range(rows)]
        database.executemany("update rows set body = ? where id = ?", updates)


def log_lines(path: Path, random: Random, lines: int) -> None:
    with open(path, "ab", 0) as log:
        for _ in range(lines):
            log.write(random.randbytes(LINE_BYTES))
            os.fsync(log.fileno())


def save_source(data: Path, random: Random, number: int) -> None:
    """Replaces a file of 1 to 64 KiB, as an editor does."""
    path = data / "source" / str(number // 50) / str(number)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".new").write_bytes(random.randbytes((number % 64 + 1) << 10))
    path.with_suffix(".new").rename(path)


def populate(data: Path, random: Random) -> None:
    data.mkdir()
    create_database(data / "database", random)
    for number in range(SOURCE_FILES):
        save_source(data, random, number)


def work(data: Path, random: Random, round_number: int) -> None:
    """One round of the programs on the lasting mount."""
    for _ in range(4):
        update_database(data / "database", random, 10)
    for number in range(LOGS):
        log = data / f"log-{number}"
        if round_number % 5 == 0 and log.exists():
            log.rename(log.with_suffix(".old"))
        log_lines(log, random, 60)
    for _ in range(15):
        save_source(data, random, random.randrange(SOURCE_FILES))
