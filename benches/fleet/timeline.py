"""Records when operations and faults happened, and relates the slowest operation to the faults."""

import math
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from launcher.processes import Failure


class Timeline:
    """When each kind of operation began and ended."""

    def __init__(self) -> None:
        self.spans: dict[str, list[tuple[float, float]]] = defaultdict(list)
        self.began = time.monotonic()

    @contextmanager
    def timed(self, kind: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        self.spans[kind].append((began, time.monotonic()))

    def latencies(self, kind: str, without: str = "") -> list[float]:
        if not self.spans[kind]:
            raise Failure(f"no {kind} has completed")
        excused = self.spans[without]
        return [
            end - begin - sum(max(0, min(end, to) - max(begin, since)) for since, to in excused)
            for begin, end in self.spans[kind]
        ]

    def distribution(self, kind: str) -> dict[str, float]:
        ordered = sorted(self.latencies(kind))
        return {
            f"Samples of {kind}": len(ordered),
            f"Median {kind}, s": statistics.median(ordered),
            f"p99 {kind}, s": ordered[math.ceil(0.99 * len(ordered)) - 1],
            f"Longest {kind}, s": ordered[-1],
        }

    def worst(self, kind: str, without: str, faults: tuple[str, ...]) -> dict[str, float]:
        """When the slowest one began, also relative to the last faults that began before its end."""
        _, (begin, end) = max(zip(self.latencies(kind, without), self.spans[kind], strict=True))
        figures = {f"Worst {kind} began after the start, s": begin - self.began}
        for fault in faults:
            if earlier := [since for since, _ in self.spans[fault] if since < end]:
                figures[f"Worst {kind} began after the last {fault}, s"] = begin - max(earlier)
        return figures
