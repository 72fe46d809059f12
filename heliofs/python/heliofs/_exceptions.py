"""Recognizes an exception later without keeping it alive.

An exception refers to the frames that it has passed, and so to their files. A file that referred to
it in turn would be stored only when the garbage collector finds the cycle, which may be never.
"""

import weakref
from typing import Any


class KnownException:
    """Stands for one exception, or for none."""

    def __init__(self, exception: BaseException | None) -> None:
        self._reference: weakref.ref[BaseException] | None = None
        self._attributes: dict[str, Any] | None = None
        if exception is None:
            return
        try:
            self._reference = weakref.ref(exception)
        except TypeError:
            # Built-in exceptions support no weak references, and the next one often gets the same
            # `id`. Their `__dict__` has neither the traceback nor the cause.
            self._attributes = exception.__dict__

    def is_other(self, exception: BaseException | None) -> bool:
        """Whether `exception` is an exception, and not the known one."""
        if exception is None:
            return False
        if self._reference is not None:
            return self._reference() is not exception
        return self._attributes is not exception.__dict__
