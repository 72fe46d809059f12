"""Moves data to or from the bucket with plain HTTP, and neither verifies nor keeps it.

Usage: transfer PORT

Each line of standard input is `METHOD PREFIX MIB`, and gets an empty line when it is done. This is
a process of its own, so that it does not share the workload's interpreter lock.
"""

import functools
import http.client
import sys
from contextlib import closing

from .content import MIB, NOISE, expect
from .workloads.steps import parallel

# Both file systems store objects of this size, and their default buffers hold about this many.
OBJECT_MIB = 4
CONNECTIONS = 64
BODY = NOISE[: OBJECT_MIB * MIB]


def transfer(port: int, method: str, prefix: str, mib: int) -> None:
    def work(first: int) -> None:
        # A buffer that fits the CPU's cache keeps this client cheaper than any real one.
        buffer = bytearray(256 << 10)
        with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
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


if __name__ == "__main__":
    for line in sys.stdin:
        method, prefix, mib = line.split()
        transfer(int(sys.argv[1]), method, prefix, int(mib))
        print(flush=True)
