"""File objects. They have no block cache, because the client already caches and reads ahead."""

from __future__ import annotations

import errno
import io
import operator
import os
import sys
import threading
import warnings
from typing import IO, TYPE_CHECKING

from ._native import Sink, Source

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

# Each call into the client changes threads, so short reads and writes are combined.
READ_BYTES = 64 << 10
WRITE_BYTES = 1 << 20

# Python normally shows no traceback for these, so nobody would see a note on them.
SILENT_EXCEPTIONS = (SystemExit, GeneratorExit, StopIteration, StopAsyncIteration)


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

    def __init__(self, path: str, source: Source) -> None:
        super().__init__(RawReader(source), READ_BYTES)
        self.path = path
        self.size = source.size


class Writer(io.RawIOBase):
    """A file that is written from start to end. Except in mode "ab", it appears all at once."""

    def __init__(self, path: str, mode: str, sink: Sink, autocommit: bool) -> None:
        self.path = path
        self.mode = mode
        self._sink: Sink | None = sink
        self._autocommit = autocommit
        self._buffer = bytearray()
        self._position = sink.size
        self._lock = threading.RLock()
        self._process = os.getpid()
        # A handler of an exception may itself save a file.
        self._exception_at_open = sys.exception()
        self._is_abandoned = False
        self._is_incomplete = False

    def _locked(self) -> threading.RLock:
        if self._process != os.getpid():
            message = "the file was opened before this process was forked; open it again"
            raise OSError(errno.EBADF, message, self.path)
        return self._lock

    def _usable(self) -> Sink:
        if self._sink is None:
            raise ValueError("I/O operation on closed file")
        if self._is_incomplete:
            message = "an earlier write failed or was interrupted; write the file again"
            raise OSError(errno.EIO, message, self.path)
        return self._sink

    def writable(self) -> bool:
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
            self._is_incomplete = True
            if len(self._buffer) + len(view) >= WRITE_BYTES:
                self._drain(sink)
            if len(view) < WRITE_BYTES:
                self._buffer += view
            else:
                for start in range(0, len(view), WRITE_BYTES):
                    sink.write(view[start : start + WRITE_BYTES])
            self._position += len(view)
            self._is_incomplete = False
        return len(view)

    def _drain(self, sink: Sink) -> None:
        if self._buffer:
            sink.write(self._buffer)
            self._buffer = bytearray()

    def flush(self) -> None:
        """Makes appended data durable. The other modes publish nothing before `close`."""
        if self.mode == "ab" and self._sink is not None:
            with self._locked():
                self._drain(self._usable())
                self._usable().sync()

    def commit(self) -> None:
        """Makes the file durable and visible, and closes it."""
        with self._locked():
            try:
                if not (self._autocommit or self.closed):
                    # A text wrapper or a compressor may still hold the end of the data.
                    raise ValueError(f"close helio://{self.path} before its transaction ends")
                self._drain(self._usable())
                self._usable().commit(self.mode == "xb")
            finally:
                self.discard()

    def discard(self) -> None:
        """Closes the file without publishing it."""
        self._sink = None
        self._exception_at_open = None
        super().close()

    def close(self) -> None:
        """Commits the file. Because of an exception, it discards the file and raises that again."""
        if self.closed:
            return
        # fsspec.open, pandas and text wrappers call close() instead of passing on __exit__.
        exception = sys.exception()
        if self._is_abandoned and self._process != os.getpid():
            self.discard()
        elif self.mode == "ab":
            try:
                self.commit()
            finally:
                # A wrapper may still hold data, and its finalizer hides errors.
                if self._is_abandoned:
                    self._warn("was never closed, so its unflushed writes may be lost")
        elif self._is_abandoned:
            self.discard()
            self._warn("was never closed, so its writes are discarded")
        elif exception is not None and exception is not self._exception_at_open:
            self.discard()
            if isinstance(exception, SILENT_EXCEPTIONS):
                self._warn(f"was closed during {exception!r}, so its writes are discarded")
            exception.add_note(f"The writes to helio://{self.path} were discarded.")
            # Returning would tell a caller who handles the exception that the file is stored.
            raise exception
        elif self._autocommit:
            self.commit()
        else:
            super().close()

    def _warn(self, message: str) -> None:
        warnings.warn(f"helio://{self.path} {message}", RuntimeWarning, stacklevel=3)

    def _dealloc_warn(self, _wrapper: object) -> None:
        """The wrappers of the io module call this if the garbage collector is what closes them."""
        self._is_abandoned = True

    def __del__(self) -> None:
        self._is_abandoned = True
        self.close()


class CompressingWriter(io.RawIOBase):
    """Closes the file after its compressor, which would leave that to the garbage collector."""

    def __init__(self, compressor: IO[bytes], file: Writer) -> None:
        self._compressor = compressor
        self._file = file
        self._position = 0

    def writable(self) -> bool:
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
        if not self.closed:
            with self._file:
                super().close()
                self._compressor.close()

    def _dealloc_warn(self, wrapper: object) -> None:
        self._file._dealloc_warn(wrapper)

    def __del__(self) -> None:
        self._dealloc_warn(self)
        self.close()
