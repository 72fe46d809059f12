"""Moves the data of each row to or from the bucket with plain HTTP, which shows the bucket's limit."""

import functools
from contextlib import closing

from ..content import MIB, NOISE, expect
from ..rows import ROWS
from ..systems import System, connect_to_bucket
from .steps import parallel

# Both file systems store objects of this size, and their default buffers hold about this many.
OBJECT_MIB = 4
CONNECTIONS = 64
BODY = NOISE[: OBJECT_MIB * MIB]


def run(system: System) -> None:
    rows = [row for row in ROWS if row.group == system.group]
    transfer("PUT", "stored", max(row.download_mib for row in rows))
    for number, row in enumerate(rows):
        if row.upload_mib:
            upload = functools.partial(transfer, "PUT", f"new{number}", row.upload_mib)
            system.measure(row.label, upload)
        if row.download_mib:
            download = functools.partial(transfer, "GET", "stored", row.download_mib)
            system.measure(row.label, download)


def transfer(method: str, prefix: str, mib: int) -> None:
    def work(first: int) -> None:
        # A buffer that fits the CPU's cache keeps this client cheaper than any real one.
        buffer = bytearray(256 << 10)
        with closing(connect_to_bucket()) as connection:
            for number in range(first, mib // OBJECT_MIB, CONNECTIONS):
                path = f"/bench/{prefix}/{number}"
                connection.request(method, path, BODY if method == "PUT" else None)
                response = connection.getresponse()
                received = sum(iter(functools.partial(response.readinto, buffer), 0))
                expected = (200, len(BODY) if method == "GET" else 0)
                expect(
                    f"the status and size of {method} {path}", (response.status, received), expected
                )

    parallel(CONNECTIONS, work, range(CONNECTIONS))
