"""The native clients of this process.

fsspec creates a file system object for each thread. They share one client for each volume and set
of options, because a client has a session and buffers.
"""

import gc
import importlib
import multiprocessing
import os
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from multiprocessing import util

from ._files import Writer
from ._native import Volume, abort_outage_waits, end_sessions


class Clients:
    """Opens clients on first use, and forgets them in a forked child.

    The extension module closes them after the interpreter has been finalized.
    """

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
        # Unlike atexit, this also runs in workers. With a negative priority, it runs after the
        # worker's own children are joined.
        util.Finalize(None, self._close_in_worker, exitpriority=-1)

    def _close_in_worker(self) -> None:
        """A forked worker exits without finalizing the interpreter."""
        if multiprocessing.parent_process() is None:
            return
        # Python 3.11 joins a worker's threads only after its finalizers.
        threading._shutdown()  # type: ignore[attr-defined]
        if Writer.unpublished_paths():
            # Exit handlers may still close these files, and the end of `sys.exit` may drop them.
            # No hook runs after that. A spawned worker does not call `_exit`, and is finalized.
            os._exit = partial(_exit_forked_worker, os._exit)  # type: ignore[assignment]
        else:
            self._open.clear()
            end_sessions()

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


def _exit_forked_worker(exit_now: Callable[[int], object], status: int) -> None:
    """Does for unclosed files what the finalization of the interpreter would do."""
    try:
        if status == 0:
            gc.collect()
        for path in Writer.unpublished_paths():
            message = f"helio://{path} was never closed, so its unflushed writes are discarded"
            print(message, file=sys.stderr, flush=True)
        end_sessions()
    finally:
        exit_now(status)


def _before_threads_are_joined() -> None:
    Writer.note_exit()
    if isinstance(getattr(sys, "last_value", None), KeyboardInterrupt):
        abort_outage_waits()


CLIENTS = Clients()
# These hooks run in reverse order, and that of thread pools joins their threads.
with suppress(RuntimeError):  # The exit has begun already.
    importlib.import_module("concurrent.futures.thread")
    threading._register_atexit(_before_threads_are_joined)  # type: ignore[attr-defined]
