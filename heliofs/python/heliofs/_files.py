"""File objects. They have no block cache, because the client already caches and reads ahead."""

from __future__ import annotations

import contextlib
import errno
import io
import operator
import os
import sys
import threading
import warnings
import weakref
from typing import IO, TYPE_CHECKING, Any, ClassVar

from ._claims import Claim
from ._exceptions import KnownException
from ._native import OnDrop, Sink, Source

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

# Each call into the client changes threads, so short reads and writes are combined.
READ_BYTES = 64 << 10
WRITE_BYTES = 1 << 20

# Python normally shows no traceback for these, so nobody would see a note on them.
SILENT_EXCEPTIONS = (SystemExit, GeneratorExit, StopIteration, StopAsyncIteration)

NO_SPACE = (errno.EDQUOT, errno.ENOSPC)

INTERRUPTED = "was interrupted, so its unflushed writes may be lost"


class RawReader(io.RawIOBase):
    """Reads a file up to the length that it had when it was opened."""

    mode = "rb"

    def __init__(self, source: Source) -> None:
        self._source: Source | None = source
        self._position = 0

    def _opened(self) -> Source:
        if self._source is None:
            raise ValueError("I/O operation on closed file")
        return self._source

    def _remaining(self) -> int:
        return max(0, self._opened().size - self._position)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        bases = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._opened().size}
        if whence not in bases or (position := bases[whence] + operator.index(offset)) < 0:
            raise OSError(errno.EINVAL, f"cannot seek to {offset} with whence {whence}")
        self._position = position
        return position

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        with memoryview(buffer).cast("B")[: self._remaining()] as view:
            count = self._opened().read_into(self._position, view)
        self._position += count
        return count

    def readall(self) -> bytes:
        data = self._opened().read(self._position, self._remaining())
        self._position += len(data)
        return data

    def close(self) -> None:
        self._source = None
        super().close()


class Reader(io.BufferedReader):
    """A file that is open for reading."""

    def __init__(self, fs: Any, path: str, source: Source) -> None:
        super().__init__(RawReader(source), READ_BYTES)
        self.fs = fs
        self.path = path
        self.size = source.size
        self._ino = source.ino

    def __reduce_ex__(self, protocol: object, /) -> tuple[Any, ...]:
        return _reopen, (self.fs, self.path, self._ino, self.tell())


def _reopen(fs: Any, path: str, ino: int, position: int) -> Reader:
    reader: Reader = fs.open(path, "rb")
    if reader._ino != ino:
        reader.close()
        raise OSError(errno.ESTALE, "the file was replaced after its reader was pickled", path)
    reader.seek(position)
    return reader


class Dropped:
    """A file that was dropped without `close`. `rest` is its buffer, or None to discard it."""

    # The program is ending because of Ctrl-C.
    is_interrupted = False
    # During the exit, this module's globals may be gone.
    _on_drop = OnDrop
    _is_finalizing = staticmethod(sys.is_finalizing)

    def __init__(
        self, path: str, mode: str, sink: Sink, claim: Claim, rest: bytearray | None
    ) -> None:
        self._claim = claim
        self._path = path
        self._mode = mode
        self._sink = sink
        self._rest = rest

    def when_freed(self) -> OnDrop:
        """Until the file is freed, the finalizers of its wrappers may still write to it."""
        return self._on_drop(self._finish)

    def _finish(self, is_raising: bool) -> None:
        may_replace = self._claim.is_valid and not is_raising
        self._claim.release()
        if self._rest is None or not (may_replace or self._mode == "ab"):
            self._report("was never closed, so its unflushed writes are discarded")
        elif self._mode == "ab" and self.is_interrupted:
            self._sink.settle()
            _flush_promptly(self._path, self._sink, self._rest)
        elif self._mode == "wb" and self._claim.is_overtaken():
            self._report("was never closed and has a newer version, so its writes are discarded")
        else:
            self._store(self._rest)

    def _store(self, rest: bytearray) -> None:
        # Libraries drop a file that they have just opened if they reject another argument.
        is_empty = self._mode == "wb" and not self._claim.has_data
        self._sink.write(rest)
        try:
            self._sink.commit(self._mode == "xb" or is_empty)
        except FileExistsError:
            if not is_empty:
                raise
            self._report("was neither written nor closed, so it is discarded")
        else:
            if self._mode != "ab":
                self._claim.supersede_earlier()
                self._claim.hand_on()

    def _report(self, message: str) -> None:
        # Otherwise the extension module reports it.
        if not self._is_finalizing():
            self._sink.settle()
            _warn(self._path, message)


class Writer(io.RawIOBase):
    """A file that is written from start to end. Except in mode "ab", it appears all at once."""

    _all: ClassVar[weakref.WeakSet[Writer]] = weakref.WeakSet()
    # A program may write and close a file during its exit, when this module's globals are gone.
    _getpid = staticmethod(os.getpid)
    _handled_exception = staticmethod(sys.exception)
    _piece = WRITE_BYTES
    _dropped_type = Dropped

    def __init__(
        self,
        path: str,
        mode: str,
        sink: Sink,
        claim: Claim,
        autocommit: bool,
        discard_dropped: bool,
    ) -> None:
        self.path = path
        self.mode = mode
        self._sink: Sink | None = sink
        self._autocommit = autocommit
        self._buffer = bytearray()
        self._position = sink.size
        self._lock = threading.RLock()
        self._process = os.getpid()
        # A handler of an exception may itself save a file.
        self._exception_at_open = KnownException(sys.exception())
        # An interactive interpreter goes on after an uncaught exception.
        self._uncaught_at_open = KnownException(_uncaught())
        self._is_incomplete = False
        self._claim = claim
        self._needs_close = mode != "ab" and (discard_dropped or not autocommit)
        self._on_drop: OnDrop | None = None
        self._is_wrapper_dropped = False
        self._all.add(self)

    @classmethod
    def note_exit(cls) -> None:
        """Python forgets an uncaught exception before it drops the remaining files."""
        Dropped.is_interrupted = isinstance(_uncaught(), KeyboardInterrupt)
        for file in list(cls._all):
            if file._uncaught_at_open.is_other(_uncaught()):
                file._claim.release()

    @classmethod
    def unpublished_paths(cls) -> list[str]:
        """The files of this process that are open, or that wait for their transaction."""
        files = list(cls._all)
        return [it.path for it in files if it._sink is not None and it._process == os.getpid()]

    def _locked(self) -> threading.RLock:
        if self._process != self._getpid():
            message = "the file was opened before this process was forked; open it again"
            raise OSError(errno.EBADF, message, self.path)
        return self._lock

    def _usable(self) -> Sink:
        if self._sink is None:
            raise ValueError("I/O operation on closed file")
        if self._is_incomplete:
            self._claim.check_write()
            # The end of a `with` block must not hide why its write has failed.
            if isinstance(cause := self._exception(), OSError) and cause.errno in NO_SPACE:
                raise OSError(cause.errno, cause.strerror, self.path)
            message = "an earlier write failed or was interrupted; write the file again"
            raise OSError(errno.EIO, message, self.path)
        return self._sink

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        """`seek` fails, but only then does a text wrapper put a byte order mark at the start."""
        return True

    def tell(self) -> int:
        return self._position

    def write(self, data: ReadableBuffer, /) -> int:
        """Writes all of `data`."""
        view = memoryview(data)
        view = view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())
        with self._locked():
            if self.closed:
                raise ValueError("I/O operation on closed file")
            sink = self._usable()
            is_buffered = len(self._buffer) + len(view) < self._piece
            # An append that only joins the buffer is atomic, so Ctrl-C spares the earlier ones.
            self._is_incomplete = self.mode != "ab" or not is_buffered or self._claim.is_stale
            # The finalizer of a text wrapper hides this error, but an incomplete file is reported.
            self._claim.check_write()
            if not is_buffered:
                self._drain(sink)
            if len(view) < self._piece:
                self._buffer += view
            else:
                for start in range(0, len(view), self._piece):
                    sink.write(view[start : start + self._piece])
            self._position += len(view)
            self._claim.has_data |= len(view) > 0
            self._is_incomplete = False
        return len(view)

    def _drain(self, sink: Sink) -> None:
        if self._buffer:
            sink.drain(self._buffer)

    def flush(self) -> None:
        """Makes appended data durable. The other modes publish nothing before `close`."""
        if self.mode != "ab" or self._sink is None:
            return
        with self._locked():
            if not self._is_interrupted():
                self._drain(self._usable())
                self._usable().sync()
            # Ctrl-C must not wait for a cluster that is unreachable.
            elif self._is_incomplete:
                _warn(self.path, INTERRUPTED)
            else:
                self._is_incomplete = True
                self._is_incomplete = not _flush_promptly(self.path, self._sink, self._buffer)

    def _exception(self) -> BaseException | None:
        """The exception that is being handled, if it was raised after the file was opened."""
        exception = self._handled_exception()
        return exception if self._exception_at_open.is_other(exception) else None

    def _is_interrupted(self) -> bool:
        return isinstance(self._exception(), KeyboardInterrupt)

    def commit(self) -> None:
        """Makes the file durable and visible, and closes it."""
        with self._locked():
            try:
                if not (self._autocommit or self.closed):
                    # A text wrapper or a compressor may still hold the end of the data.
                    raise ValueError(f"close helio://{self.path} before its transaction ends")
                self._drain(self._usable())
                self._usable().commit(self.mode == "xb")
                if self.mode != "ab":
                    self._claim.supersede_earlier()
            finally:
                self.discard()

    def discard(self) -> None:
        """Closes the file without publishing it."""
        if self._sink is not None:
            self._sink.settle()
        self._sink = None
        self._claim.release()
        if self._on_drop is not None:
            self._on_drop.cancel()
        super().close()

    def close(self) -> None:
        """Commits the file. Because of an exception, it discards the file and raises that again."""
        if self._is_wrapper_dropped:
            # What happens to the file depends on how it is closed or dropped itself.
            self._is_wrapper_dropped = False
        elif self.closed:
            return
        elif self.mode == "ab":
            self._close_appended()
        # fsspec.open, pandas and text wrappers call close() instead of passing on __exit__.
        elif (exception := self._exception()) is not None:
            self.discard()
            exception.add_note(f"The writes to helio://{self.path} were discarded.")
            # A handler shows no note. A filter that raises the warning must not replace the exception.
            if self._position or isinstance(exception, SILENT_EXCEPTIONS):
                with contextlib.suppress(RuntimeWarning):
                    _warn(
                        self.path, f"was closed during {exception!r}, so its writes are discarded"
                    )
            try:
                # Returning would tell a caller who handles the exception that the file is stored.
                raise exception
            finally:
                # A cycle through this frame would keep the callers' other files from being dropped.
                del exception
        elif self._autocommit:
            self.commit()
        else:
            super().close()

    def _close_appended(self) -> None:
        if not self._is_interrupted():
            self.commit()
            return
        try:
            self.flush()
        finally:
            self.discard()

    def _dealloc_warn(self, _wrapper: object) -> None:
        """The wrappers of the io module call this if the garbage collector is what closes them."""
        self._is_wrapper_dropped = True

    def __del__(self) -> None:
        if self._sink is None or self._process != self._getpid():
            return
        if self._exception() is not None:
            self._claim.release()
        rest = None if self._is_incomplete or self._needs_close else self._buffer
        dropped = self._dropped_type(self.path, self.mode, self._sink, self._claim, rest)
        self._on_drop = dropped.when_freed()


def _uncaught() -> BaseException | None:
    value = getattr(sys, "last_value", None)
    return value if isinstance(value, BaseException) else None


def _flush_promptly(path: str, sink: Sink, rest: bytearray) -> bool:
    if not (is_flushed := sink.flush_promptly(rest)):
        _warn(path, INTERRUPTED)
    return is_flushed


def _warn(path: str, message: str) -> None:
    warnings.warn(f"helio://{path} {message}", RuntimeWarning, stacklevel=3)


class CompressingWriter(io.RawIOBase):
    """Closes the file after its compressor, which would leave that to the garbage collector."""

    def __init__(self, compressor: IO[bytes], file: Writer) -> None:
        self._compressor = compressor
        self._file = file
        self._position = 0
        self._is_wrapper_dropped = False

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        """`seek` fails, but only then does a text wrapper put a byte order mark at the start."""
        return True

    def tell(self) -> int:
        return self._position

    def write(self, data: ReadableBuffer, /) -> int:
        self._compressor.write(data)
        count = memoryview(data).nbytes
        self._position += count
        return count

    def flush(self) -> None:
        if self._file.mode == "ab" and not self._file.closed:
            self._compressor.flush()
            self._file.flush()

    def close(self) -> None:
        if self._is_wrapper_dropped:
            self._is_wrapper_dropped = False
        elif not self.closed:
            with self._file:
                super().close()
                self._compressor.close()

    def _dealloc_warn(self, _wrapper: object) -> None:
        self._is_wrapper_dropped = True

    def __del__(self) -> None:
        if not self._file.closed:
            # Some compressors close their file, which must not count as the program's close.
            self._file._dealloc_warn(self)
            try:
                self._compressor.close()
            finally:
                self._file._is_wrapper_dropped = False
                # A compressor also writes a header and a trailer.
                self._file._claim.has_data = self._position > 0
