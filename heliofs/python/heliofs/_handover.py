"""Tells a file that its consumer has finished from one that a failure has left behind.

In `with gzip.open(fs.open(path, "wb"))` nobody can close the file, so it must be stored when it is
dropped. But Python also drops the half-written file of a function that has failed, at any time after
the exception was handled. A dropped file therefore counts as finished in only two cases:

1. The expression that opened it drops it, as in `json.dump(value, fs.open(path, "w"))`.
2. The program closes a wrapper, which writes its last bytes and drops the file within that call.
"""

import dis
import io
import sys
import threading
import zipfile
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FrameType
from typing import NamedTuple

# Their functions only pass a new file on to the program.
OPENERS = ("heliofs", "fsspec", "upath")


class Site(NamedTuple):
    """What a frame is executing. A reference to the frame would keep its variables alive."""

    frame: int
    code: CodeType
    offset: int

    @classmethod
    def of(cls, frame: FrameType) -> "Site":
        return cls(id(frame), frame.f_code, frame.f_lasti)

    def instructions(self) -> tuple[list[dis.Instruction], int]:
        """Those of its code, and the index of the current one."""
        instructions = _instructions(self.code)
        # During a call, the offset can point into the inline cache behind the instruction.
        return instructions, sum(it.offset <= self.offset for it in instructions) - 1

    def is_close(self) -> bool:
        """Whether it is `something.close()`, or the end of a `with` block without an exception."""
        instructions, now = self.instructions()
        earlier = [it for it in instructions[max(0, now - 4) : now] if it.opname != "PRECALL"]
        if "CALL" not in instructions[now].opname or not earlier:
            return False
        if earlier[-1].opname in ("LOAD_METHOD", "LOAD_ATTR"):
            return bool(earlier[-1].argval == "close")
        return all("LOAD_CO" in it.opname and it.argval is None for it in earlier[-3:])

    def consumes(self, inner: "Site") -> bool:
        """Whether it is a call in the expression that contains the call `inner`."""
        if (self.frame, self.code) != (inner.frame, inner.code) or self.is_close():
            return False
        (instructions, now), (_, opened) = self.instructions(), inner.instructions()
        if now <= opened or "CALL" not in instructions[now].opname:
            return False
        following = next(it for it in instructions[opened:] if "CALL" not in it.opname)
        (start, end), (inner_start, inner_end) = map(
            _span, (instructions[now], instructions[opened])
        )
        # In a chain of several lines, a method call is said to start at the method's name.
        return (start <= inner_start or start == _span(following)[0]) and inner_end < end


class Handover:
    """Follows one file from its opening until it is dropped."""

    def __init__(self) -> None:
        frames = _outwards(sys._getframe(1))
        opener = next((it for it in frames if _package(it) not in OPENERS), None)
        self._opened = opener and Site.of(opener)
        self.is_closing = False
        self._closer: Site | None = None

    def note_close(self, close: FrameType) -> None:
        """A method `close` has written to the file."""
        caller, wrapper = close.f_back, close.f_locals.get("self")
        self._closer = caller and Site.of(caller)
        # The io module sets that attribute if it is a finalizer that closes the wrapper.
        if not isinstance(wrapper, io.IOBase | zipfile.ZipFile) or hasattr(wrapper, "_finalizing"):
            self.is_closing = False
        elif caller is None:
            self.is_closing = _is_in_exit_handler()
        else:
            name = caller.f_code.co_name
            self.is_closing = name != "__del__" and (
                name == "__exit__" or Site.of(caller).is_close()
            )

    def is_finished(self, innermost: FrameType | None) -> bool:
        """Whether the file is complete, if it is dropped while this frame runs."""
        if self.is_closing and self._closer is None:
            return innermost is None and _is_in_exit_handler()
        if self.is_closing and self._closer in [Site.of(it) for it in _outwards(innermost)]:
            return True
        return bool(innermost and self._opened and Site.of(innermost).consumes(self._opened))


def _is_in_exit_handler() -> bool:
    return not threading.main_thread().is_alive() and not sys.is_finalizing()


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


@lru_cache(maxsize=64)
def _instructions(code: CodeType) -> list[dis.Instruction]:
    return list(dis.get_instructions(code))


def _span(instruction: dis.Instruction) -> tuple[tuple[int, int], tuple[int, int]]:
    """The line and the column at which its source starts and ends."""
    line, end_line, column, end_column = (it or 0 for it in instruction.positions or (0, 0, 0, 0))
    return (line, column), (end_line, end_column)
