"""An S3 server with uneven uploads, and its outages."""

import signal
import time

from launcher.processes import Servers
from launcher.s3 import counters, start_memory_bucket

PORT = 7010
# The milliseconds per GET and per PUT, and the MB/s of a connection.
TIMING = (2, 20, 1000)
# The share of slow uploads, and their milliseconds. Another host has time to overtake them.
TAIL = (0.25, 600)


class Bucket:
    def __init__(self) -> None:
        servers = Servers()
        self.url = f"{start_memory_bucket(servers, PORT, *TIMING, *TAIL)}/vol"
        (self._process,) = servers.running.values()

    def outage(self, seconds: float) -> None:
        """Responds to no request for that long, and returns when it responds again."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            time.sleep(seconds)
        finally:
            self._process.send_signal(signal.SIGCONT)
        counters(PORT)
