"""Runs work in threads."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TypeVar

T = TypeVar("T")


def each(work: Callable[[T], object], items: Iterable[T], at_once: int = 100_000) -> None:
    """Works on the items concurrently, and raises the first error."""
    pool = ThreadPoolExecutor(at_once)
    try:
        list(pool.map(work, items))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


class Loops:
    """Threads that each repeat a step until they are stopped or the step fails."""

    def __init__(self, errors: list[str]) -> None:
        self.errors = errors
        self.stopped = threading.Event()
        self.threads: list[threading.Thread] = []

    def start(self, step: Callable[[], object], every: float, first: float = 0) -> None:
        def repeat() -> None:
            due = time.monotonic() + first
            try:
                while not self.stopped.wait(due - time.monotonic()):
                    step()
                    due = max(due + every, time.monotonic())
            except Exception as error:  # noqa: BLE001 (The row reports it.)
                self.errors.append(str(error) or repr(error))

        self.threads.append(threading.Thread(target=repeat, daemon=True))
        self.threads[-1].start()


@contextmanager
def looping(errors: list[str]) -> Iterator[Loops]:
    loops = Loops(errors)
    try:
        yield loops
    finally:
        loops.stopped.set()
    for thread in loops.threads:
        thread.join()
