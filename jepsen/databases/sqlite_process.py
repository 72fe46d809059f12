"""A process with one SQLite connection, which executes the statements that it is sent.

Requests and responses are lines of JSON. After an error, it closes the database and opens it again
for the next request.
"""

import json
import sqlite3
import sys

from .checker import digest

BUSY_SECONDS = 2


def connect(path: str) -> sqlite3.Connection:
    database = sqlite3.connect(path, timeout=BUSY_SECONDS, isolation_level=None)
    # Damaged text must reach the checker, instead of failing the query as a fault might.
    database.text_factory = lambda it: it.decode(errors="replace")
    database.create_function("md5", 1, lambda it: digest(str(it)))
    return database


def serve(path: str) -> None:
    database = None
    for line in sys.stdin:
        response: dict[str, object]
        try:
            if not database:
                database = connect(path)
                database.execute("pragma synchronous = full")
                # A large transaction then writes pages before it commits.
                database.execute("pragma cache_size = 20")
                # A long WAL that is reused would keep commits from ever reaching a full quota.
                database.execute("pragma wal_autocheckpoint = 100")
                database.execute("pragma journal_size_limit = 65536")
            rows = [row for it in json.loads(line) for row in database.execute(it)]
            response = {"rows": [[str(it) for it in row] for row in rows]}
        except sqlite3.Error as error:
            response = {"error": f"{getattr(error, 'sqlite_errorname', 'ERROR')}: {error}"}
            if database:
                database.close()
            database = None
        print(json.dumps(response), flush=True)
    if database:
        database.close()


if __name__ == "__main__":
    serve(sys.argv[1])
