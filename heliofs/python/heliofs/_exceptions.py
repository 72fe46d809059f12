"""Recognizes an exception later without keeping it alive.

An exception refers to the frames that it has passed, and so to their files. A file that referred to
it in turn would be stored only when the garbage collector finds the cycle, which may be never.
"""

import weakref
from typing import Any


class _Attributes(dict[str, Any]):
    """An exception's `__dict__`, with an identity that `vars` and `pickle` do not show.

    Built-in exceptions support no weak references, and the next one often gets the same `id`.
    """

    def __init__(self, attributes: dict[str, Any]) -> None:
        super().__init__(attributes)
        self.identity = object()

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())


class _Identity:
    """Stands for one exception."""

    def __init__(self, exception: BaseException) -> None:
        self._identity = object()
        self._reference: weakref.ref[BaseException] | None = None
        try:
            self._reference = weakref.ref(exception)
        except TypeError:
            if not isinstance(attributes := exception.__dict__, _Attributes):
                attributes = _Attributes(attributes)
                # A class with slots may reject an ordinary assignment.
                BaseException.__setattr__(exception, "__dict__", attributes)
            self._identity = attributes.identity

    def is_of(self, exception: BaseException) -> bool:
        if self._reference is not None:
            return self._reference() is exception
        return getattr(exception.__dict__, "identity", None) is self._identity


class KnownException:
    """Stands for no exception, or for one and those that were being handled when it was raised."""

    def __init__(self, exception: BaseException | None) -> None:
        self._chain: list[_Identity] = []
        # A program can give the chain a cycle.
        while exception is not None and self.is_other(exception):
            self._chain.append(_Identity(exception))
            exception = exception.__context__

    def is_other(self, exception: BaseException | None) -> bool:
        """Whether `exception` is an exception, and not a known one."""
        return exception is not None and not any(it.is_of(exception) for it in self._chain)
