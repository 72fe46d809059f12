"""Makes system calls in one directory.

Python's file objects and its mmap module call fstat, which refreshes the kernel's attributes and
would hide stale ones. Python also repeats a call after EINTR. This module therefore uses libc.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import struct
import time
from contextlib import suppress

from .calls import WHOLE, Call, Error, Value, call

LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.mmap.restype = LIBC.lseek.restype = ctypes.c_long
CELLS = b"".join(b"[w#####+%07d]" % offset for offset in range(0, WHOLE // 4, 16))
RECORD_LOCKS = {"write": fcntl.F_WRLCK, "read": fcntl.F_RDLCK, "none": fcntl.F_UNLCK}
FILE_LOCKS = {"write": fcntl.LOCK_EX, "read": fcntl.LOCK_SH, "none": fcntl.LOCK_UN}
MS_SYNC = 4
# The layout of `struct flock`.
FLOCK = "hhqqi4x"


def libc(name: str, *arguments: object) -> int:
    words = (ctypes.c_long(it) if isinstance(it, int) else it for it in arguments)
    result: int = getattr(LIBC, name)(*words)
    if result == -1:
        raise OSError(ctypes.get_errno(), name)
    return result


def content(tag: str, length: int) -> bytes:
    """Text that names the write and the offset in it, so that a report shows where it came from."""
    if tag == "zeros":
        return bytes(length)
    return CELLS[: length + 16].replace(b"w#####", tag.encode())[:length]


def pointer(offset: int) -> object:
    return ctypes.byref(ctypes.c_long(offset))


class Files:
    """One program's descriptors and mappings, each under a name that the caller chooses."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._fds: dict[str, int] = {}
        self._maps: dict[str, int] = {}
        self._paths: dict[str, bytes] = {}
        self._scratch = os.memfd_create("scratch")
        self._buffer = ctypes.create_string_buffer(WHOLE)

    def run(self, what: Call) -> Value:
        try:
            value: Value = getattr(self, what.name)(*what.arguments)
        except OSError as error:
            return Error(errno.errorcode[error.errno or 0])
        return value

    def fit(self, what: Call) -> Call:
        """Moves an access to a mapping into the file, because the rest is unspecified.

        Only the local directory is asked for the size.
        """
        if what.name not in ("load", "store") or what.arguments[0] not in self._maps:
            return what
        name, offset, length, *rest = what.arguments
        # A mapping can outlive its descriptor.
        size = min(os.stat(self._fds.get(str(name), self._paths[str(name)])).st_size, WHOLE)
        length = min(int(length), size)
        return call(what.name, name, min(int(offset), size - length), length, *rest)

    def abandon(self) -> None:
        for name in list(self._maps):
            self.munmap(name)
        for name in list(self._fds):
            self.close_blindly(name)
        os.close(self._scratch)

    def _path(self, path: str) -> bytes:
        return f"{self._root}/{path}".encode()

    def _fd(self, name: str) -> int:
        return self._fds.get(name, -1)

    def _address(self, name: str) -> int:
        if name not in self._maps:
            raise OSError(errno.EBADF, name)
        return self._maps[name]

    def idle(self, seconds: float) -> None:
        time.sleep(seconds)

    # Names

    def path(self, function: str, *paths: str) -> None:
        libc(function, *map(self._path, paths))

    def mkdir(self, path: str) -> None:
        libc("mkdir", self._path(path), 0o755)

    def chmod(self, path: str, mode: str) -> None:
        libc("chmod", self._path(path), int(mode, 8))

    def open(self, name: str, path: str, flags: str, mode: str = "644") -> None:
        bits = sum(getattr(os, f"O_{flag}") for flag in flags.split("|"))
        self._fds[name] = libc("open", self._path(path), bits, int(mode, 8))
        self._paths[name] = self._path(path)

    # Descriptors

    def close(self, name: str) -> None:
        libc("close", self._fds.pop(name, -1))

    def close_blindly(self, name: str) -> None:
        """For a file that may fail, because it has lost data or its mount is dead."""
        with suppress(OSError):
            self.close(name)

    def fsync(self, name: str) -> None:
        libc("fsync", self._fd(name))

    def fstat(self, name: str) -> str:
        status = os.fstat(self._fd(name))
        return f"size {status.st_size}, mode {status.st_mode:o}"

    def fchmod(self, name: str, mode: str) -> None:
        libc("fchmod", self._fd(name), int(mode, 8))

    def lseek(self, name: str, offset: int, whence: str) -> int:
        return libc("lseek", self._fd(name), offset, getattr(os, f"SEEK_{whence}"))

    def read(self, name: str, length: int) -> bytes:
        return ctypes.string_at(self._buffer, libc("read", self._fd(name), self._buffer, length))

    def pread(self, name: str, offset: int, length: int) -> bytes:
        count = libc("pread", self._fd(name), self._buffer, length, offset)
        return ctypes.string_at(self._buffer, count)

    def write(self, name: str, length: int, tag: str) -> int:
        return libc("write", self._fd(name), content(tag, length), length)

    def pwrite(self, name: str, offset: int, length: int, tag: str) -> int:
        return libc("pwrite", self._fd(name), content(tag, length), length, offset)

    def rwf_append(self, name: str, length: int, tag: str) -> int:
        data = ctypes.create_string_buffer(content(tag, length))
        vector = struct.pack("PN", ctypes.addressof(data), length)
        return libc("pwritev2", self._fd(name), vector, 1, -1, os.RWF_APPEND)

    def ftruncate(self, name: str, size: int) -> None:
        libc("ftruncate", self._fd(name), size)

    # Copies. They may be short on any file system, so each continues until the end of its source.

    def _copy(self, function: str, before: list[object], length: int, *after: int) -> int:
        done = 0
        while done < length and (count := libc(function, *before, length - done, *after)):
            done += count
        return done

    def sendfile_from(self, name: str, offset: int, length: int) -> bytes:
        os.lseek(self._scratch, 0, os.SEEK_SET)
        count = self._copy("sendfile", [self._scratch, self._fd(name), pointer(offset)], length)
        return os.pread(self._scratch, count, 0)

    def sendfile_to(self, name: str, length: int, tag: str) -> int:
        os.pwrite(self._scratch, content(tag, length), 0)
        return self._copy("sendfile", [self._fd(name), self._scratch, pointer(0)], length)

    def copy_file_range(self, source: str, start: int, target: str, to: int, length: int) -> int:
        ends = [self._fd(source), pointer(start), self._fd(target), pointer(to)]
        return self._copy("copy_file_range", ends, length, 0)

    def copy_sparsely(self, name: str) -> bytes:
        """What `cp` and `tar -S` copy. They skip what `fstat` and `lseek` describe as holes."""
        status, position = os.fstat(self._fd(name)), self.lseek(name, 0, "CUR")
        size = min(status.st_size, WHOLE)
        copy, end = bytearray(size), 0
        try:
            while status.st_blocks and end < size:
                start = self.lseek(name, end, "DATA")
                end = min(self.lseek(name, start, "HOLE"), size)
                while start < end and (data := self.pread(name, start, end - start)):
                    copy[start : start + len(data)] = data
                    start += len(data)
        except OSError as error:
            # This one says that only a hole is left.
            if error.errno != errno.ENXIO:
                raise
        finally:
            self.lseek(name, position, "SET")
        return bytes(copy)

    # Mappings. The kernel touches the pages, so that a bad one is an error and kills no process.

    def mmap(self, name: str) -> None:
        access = mmap.PROT_READ | mmap.PROT_WRITE
        self._maps[name] = libc("mmap", 0, WHOLE, access, mmap.MAP_SHARED, self._fd(name), 0)

    def munmap(self, name: str) -> None:
        libc("munmap", self._address(name), WHOLE)
        del self._maps[name]

    def msync(self, name: str) -> None:
        libc("msync", self._address(name), WHOLE, MS_SYNC)

    def _touch(self, function: str, name: str, offset: int, length: int) -> None:
        if libc(function, self._scratch, self._address(name) + offset, length, 0) < length:
            raise OSError(errno.EFAULT, name)

    def load(self, name: str, offset: int, length: int) -> bytes:
        self._touch("pwrite", name, offset, length)
        return os.pread(self._scratch, length, 0)

    def store(self, name: str, offset: int, length: int, tag: str) -> None:
        os.pwrite(self._scratch, content(tag, length), 0)
        self._touch("pread", name, offset, length)

    def increment(self, name: str) -> int:
        count = int.from_bytes(self.load(name, 0, 8), "big") + 1
        os.pwrite(self._scratch, count.to_bytes(8, "big"), 0)
        self._touch("pread", name, 0, 8)
        return count

    # Locks

    def lock(self, name: str, kind: str, mode: str, start: int = 0, length: int = 0) -> None:
        """`kind` is flock, posix or ofd. A mode that begins with "try-" does not wait."""
        waits, mode = not mode.startswith("try-"), mode.removeprefix("try-")
        if kind == "flock":
            libc("flock", self._fd(name), FILE_LOCKS[mode] | (0 if waits else fcntl.LOCK_NB))
            return
        command = ("F_OFD_SETLK" if kind == "ofd" else "F_SETLK") + ("W" if waits else "")
        record = struct.pack(FLOCK, RECORD_LOCKS[mode], os.SEEK_SET, start, length, 0)
        libc("fcntl", self._fd(name), getattr(fcntl, command), record)

    def unlock(self, name: str, kind: str, start: int = 0, length: int = 0) -> None:
        self.lock(name, kind, "try-none", start, length)

    def is_locked(self, name: str, offset: int) -> bool:
        wanted = struct.pack(FLOCK, fcntl.F_WRLCK, os.SEEK_SET, offset, 1, 0)
        record = ctypes.create_string_buffer(wanted)
        libc("fcntl", self._fd(name), fcntl.F_GETLK, record)
        return int(struct.unpack_from(FLOCK, record.raw)[0]) != fcntl.F_UNLCK

    # Unsynchronized reads, whose results do not depend on the version that they see.

    def peek(self, name: str, length: int) -> None:
        self.pread(name, 0, length)

    def peek_size(self, name: str) -> None:
        self.fstat(name)

    def count_zeros(self, name: str, length: int) -> int:
        return self.pread(name, 0, length).count(0)
