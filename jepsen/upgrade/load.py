"""The programs that use the mounts throughout the upgrade. They record what they see."""

import fcntl
import hashlib
import os
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random

from launcher.processes import Failure, until

from .checker import Evidence, Read

# Small files are committed inline, and the others are uploaded.
SIZES = (100, 20_000, 300_000, 3_000, 1_200_000)
RECORD_BYTES = 1000
# The load has to be present during every step. It need not saturate the machine.
PAUSE_SECONDS = 0.1
PROGRESS_SECONDS_MAX = 120
LOCKS = {"flock": fcntl.flock, "lockf": fcntl.lockf}


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def read_tree(mount: Path) -> dict[str, str]:
    return {it.name: digest(it.read_bytes()) for it in mount.iterdir() if it.is_file()}


def write_all(descriptor: int, data: bytes) -> None:
    if (written := os.write(descriptor, data)) != len(data):
        raise Failure(f"a write of {len(data)} bytes returned {written}")
    os.fsync(descriptor)


class Load:
    """`first` and `second` are mounts of the source, and `distant` is a mount of the mirror."""

    def __init__(self, evidence: Evidence, first: Path, second: Path, distant: Path) -> None:
        self._evidence, self._first, self._second, self._distant = evidence, first, second, distant
        self._descriptors = ExitStack()
        self._stopped = threading.Event()
        self._rounds: dict[str, int] = {}
        self._threads: list[threading.Thread] = []
        self._journal = b""
        # The seconds that each round took, and its program.
        self.durations: list[tuple[float, str]] = []
        for name in ("kept", "unlinked", *LOCKS):
            self._store(first, name, 300_000)

    def _open(self, path: Path, flags: int = os.O_RDONLY) -> int:
        descriptor = os.open(path, flags, 0o644)
        self._descriptors.callback(os.close, descriptor)
        return descriptor

    def start(self) -> None:
        """The mirror must already have the files that the constructor wrote."""
        first, second = self._first, self._second
        for name, lock in LOCKS.items():
            lock(self._open(first / name, os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
        journal = self._open(first / "journal", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._repeat("the journal", partial(self._append, journal))
        self._repeat("the locks", lambda _: self._try_locks(self._evidence.granted_while_held))
        for writer, reader in ((first, second), (second, first)):
            self._repeat(f"files of {writer.name}", partial(self._publish, writer, reader))
        self._repeat("files at the mirror", self._follow)
        for mount in (second, self._distant):
            reread = partial(self._reread, mount, "kept", self._open(mount / "kept"))
            self._repeat(f"an open file of {mount.name}", reread)
        unlinked = self._open(first / "unlinked")
        (first / "unlinked").unlink()
        expected = self._evidence.acknowledged.pop("unlinked")
        self._repeat("an unlinked file", partial(self._reread_unlinked, unlinked, expected))

    def _repeat(self, name: str, step: Callable[[int], None]) -> None:
        def loop() -> None:
            try:
                while not self._stopped.wait(PAUSE_SECONDS):
                    began = time.monotonic()
                    step(self._rounds[name])
                    self.durations.append((time.monotonic() - began, name))
                    self._rounds[name] += 1
            except Exception as error:  # noqa: BLE001 (The checker reports it.)
                self._evidence.failed_calls.append(f"{name}: {error!r}")

        self._rounds[name] = 0
        self._threads.append(threading.Thread(target=loop, daemon=True))
        self._threads[-1].start()

    def advance(self) -> None:
        """Waits until every program has written or read a file of each size from now on."""
        for name, rounds in self._rounds.copy().items():

            def is_done(name: str = name, goal: int = rounds + len(SIZES) + 1) -> bool:
                if failed := self._evidence.failed_calls:
                    raise Failure(f"a call failed: {'; '.join(failed)}")
                return self._rounds[name] >= goal

            until(is_done, f"the program for {name}", PROGRESS_SECONDS_MAX)

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        self._try_locks(self._evidence.granted_while_held)
        self._descriptors.close()
        self._evidence.acknowledged["journal"] = digest(self._journal)

        # The kernel reports the last close of a file to the mount in the background.
        def are_free() -> bool:
            self._evidence.granted_after_release.clear()
            self._try_locks(self._evidence.granted_after_release)
            return all(self._evidence.granted_after_release)

        until(are_free, "the locks to become free", 10)

    def _store(self, mount: Path, name: str, size: int) -> None:
        data, temporary = Random(name).randbytes(size), mount / f"{name}.part"
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
        try:
            write_all(descriptor, data)
        finally:
            os.close(descriptor)
        temporary.rename(mount / name)
        self._evidence.acknowledged[name] = digest(data)

    def _read(self, mount: Path, name: str) -> None:
        self._evidence.reads.append(Read(mount.name, name, digest((mount / name).read_bytes())))

    def _publish(self, writer: Path, reader: Path, number: int) -> None:
        name = f"{writer.name}-{number}"
        self._store(writer, name, SIZES[number % len(SIZES)])
        self._read(reader, name)

    def _follow(self, number: int) -> None:
        """A mirror shows a state that the source once had, so a renamed file is complete."""
        name = f"{self._first.name}-{number}"

        def has_arrived() -> bool:
            return self._stopped.is_set() or name in os.listdir(self._distant)

        until(has_arrived, f"{name} at the mirror", PROGRESS_SECONDS_MAX, PAUSE_SECONDS)
        if not self._stopped.is_set():
            self._read(self._distant, name)

    def _append(self, descriptor: int, number: int) -> None:
        record = Random(number).randbytes(RECORD_BYTES)
        write_all(descriptor, record)
        self._journal += record

    def _reread(self, mount: Path, name: str, descriptor: int, _: int) -> None:
        self._evidence.reads.append(Read(mount.name, name, digest_uncached(descriptor)))

    def _reread_unlinked(self, descriptor: int, expected: str, _: int) -> None:
        if digest_uncached(descriptor) != expected:
            raise Failure("the read returned wrong data")

    def _try_locks(self, granted: list[bool]) -> None:
        for name, lock in LOCKS.items():
            with open(self._second / name, "r+b") as file:
                try:
                    lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    granted.append(True)
                except BlockingIOError:
                    granted.append(False)


def digest_uncached(descriptor: int) -> str:
    """Otherwise the kernel would serve the read without the mount."""
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    return digest(os.pread(descriptor, max(SIZES), 0))
