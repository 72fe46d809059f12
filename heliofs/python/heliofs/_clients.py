"""The native clients of this process.

fsspec creates a file system object for each thread. They share one client for each volume and set
of options, because a client has a session and buffers.
"""

import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing import util

from ._native import Volume


class Clients:
    """Opens clients on first use, forgets them in a forked child, and closes them at exit."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)
        # A new multiprocessing worker clears its finalizers.
        util.register_after_fork(self, Clients._close_at_exit)

    def _reset(self) -> None:
        self._open: dict[tuple[str, str], Volume] = {}
        self._opening: dict[tuple[str, str], threading.RLock] = {}
        self._close_at_exit()

    def _close_at_exit(self) -> None:
        # Other clients would wait for the leases of a session that was not ended. Unlike atexit,
        # this also runs in workers. With a negative priority, it runs after they are joined.
        util.Finalize(None, self.close, exitpriority=-1)

    def get(self, volume: str, options: str, connect: Callable[[], Volume]) -> Volume:
        key = (volume, options)
        if client := self._open.get(key):
            return client
        with self._opening.setdefault(key, threading.RLock()):
            return self._open.get(key) or self._open.setdefault(key, connect())

    def close(self, options: str | None = None) -> None:
        """Closes the clients that have these options, or all of them."""
        with ExitStack() as closing:
            for key in list(self._open):
                if options in (None, key[1]) and (client := self._open.pop(key, None)):
                    closing.callback(client.close)


CLIENTS = Clients()
