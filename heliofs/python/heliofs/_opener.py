"""Tells a file that was handed to a call from one that a failure has left behind.

In `with gzip.open(fs.open(path, "wb"))` nobody can close the file, so it must be stored when it is
dropped. But Python also drops the half-written file of a function that has failed, long after the
exception was handled. The difference is in what drops it: a call that the opening code makes later,
or else a return, the end of an exception handler, the cycle collector or the program's exit.
"""

import dis
import sys
from collections.abc import Iterator
from types import CodeType, FrameType

CACHE = dis.opmap["CACHE"]


class Opener:
    """The calls that were in progress when a file was opened."""

    def __init__(self) -> None:
        # A reference to a frame would keep its variables alive, and so the file.
        self._calls = {_identity(it): _instruction(it) for it in _outwards(sys._getframe(1))}

    def is_in_later_call(self, innermost: FrameType | None) -> bool:
        """Whether that frame was among them, and has gone on to make another call."""
        for frame in _outwards(innermost):
            if (opened_at := self._calls.get(_identity(frame))) is not None:
                now = _instruction(frame)
                return now != opened_at and "CALL" in dis.opname[frame.f_code.co_code[now]]
            # A wrapper such as `zipfile.ZipFile` lets go of its file in these methods.
            if frame.f_code.co_name not in ("close", "__exit__"):
                break
        return False


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _identity(frame: FrameType) -> tuple[int, CodeType]:
    return id(frame), frame.f_code


def _instruction(frame: FrameType) -> int:
    """During a call, `f_lasti` can point into the inline cache behind the instruction."""
    offset, code = max(frame.f_lasti, 0), frame.f_code.co_code
    while code[offset] == CACHE:
        offset -= 2
    return offset
