"""Runs commands, starts servers, and waits for conditions."""

import http.client
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import NoReturn, TypeVar

# In seconds. This is enough for an emulated machine.
PATIENCE = 240
START_SECONDS_MAX = 60

T = TypeVar("T")


class Failure(Exception):
    """A bad setting, a failed command, a state that was not reached, or wrong data."""


def exit_with(main: Callable[[], int | None]) -> NoReturn:
    """Runs a program. A signal unwinds it like Ctrl-C, so that it ends what it has started."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main())
    except (Failure, OSError) as failure:
        sys.exit(f"error: {failure}")
    except KeyboardInterrupt:
        print("error: interrupted; the results are incomplete", file=sys.stderr)
        sys.exit(130)


def capture(*command: object, seconds: float | None = None) -> bytes:
    """Returns the command's output. By default, it may take any time."""
    words = list(map(str, command))
    done = subprocess.run(words, capture_output=True, timeout=seconds, check=False)
    if done.returncode:
        message = done.stderr.decode(errors="replace").strip()
        raise Failure(f"`{shlex.join(words)}` exited with status {done.returncode}: {message}")
    return done.stdout


def run(*command: object) -> str:
    """Returns the text that a short command prints."""
    return capture(*command, seconds=PATIENCE).decode()


def fetch(port: int, path: str) -> str:
    """The body of an HTTP response from a server on loopback, whatever its status is."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", path)
        return connection.getresponse().read().decode()


def wait_for(
    what: str,
    attempt: Callable[[], T | None],
    patience: float = PATIENCE,
    every: float = 0.2,
    despite: Sequence[str] = ("",),
    check: Callable[[], None] = lambda: None,
) -> T:
    """Repeats `attempt` while it returns nothing, or fails with one of the texts in `despite`.

    `check` runs between the attempts, and raises an error if waiting has become pointless.
    """
    deadline, reason = time.monotonic() + patience, ""
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except Failure as failure:
            if not any(it in str(failure) for it in despite):
                raise
            reason = f": {failure}"
        check()
        time.sleep(every)
    raise Failure(f"waited {patience:.0f} s for {what}{reason}")


def until(condition: Callable[[], T | None], what: str, seconds: float, every: float = 0.05) -> T:
    """Waits for a condition that must not fail meanwhile."""
    return wait_for(what, condition, seconds, every, despite=())


def start(name: str | Path, *command: object, stdin: int | None = None) -> subprocess.Popen[bytes]:
    """Starts a background process, which appends its output to NAME.log."""
    with open(f"{name}.log", "ab") as log:
        return subprocess.Popen(list(map(str, command)), stdin=stdin, stdout=log, stderr=log)


class Servers:
    """Background processes that are expected to keep running. Their logs are in `directory`."""

    def __init__(self, directory: Path = Path()) -> None:
        self.directory = directory
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *command: object) -> subprocess.Popen[bytes]:
        self.running[name] = start(self.directory / name, *command, stdin=subprocess.PIPE)
        return self.running[name]

    def wait(self, name: str) -> None:
        """Waits for a process that was asked to end."""
        if status := self.running.pop(name).wait(START_SECONDS_MAX):
            raise Failure(f"{name} exited with status {status}")

    def stop(self, name: str) -> None:
        """Ends a process as systemd does, and expects it to exit with status 0."""
        self.running[name].terminate()
        self.wait(name)

    def kill(self, name: str) -> None:
        with self.running.pop(name) as process:
            process.kill()

    def close(self) -> None:
        """Kills all processes, the newest first."""
        for name in reversed(list(self.running)):
            self.kill(name)

    def check(self) -> None:
        for name, process in self.running.copy().items():
            # Another thread may have killed it on purpose since the copy.
            if (status := process.poll()) is not None and self.running.get(name) is process:
                lines = (self.directory / f"{name}.log").read_text(errors="replace").splitlines()
                raise Failure("\n".join([f"{name} exited with status {status}", *lines[-5:]]))

    def retry(self, attempt: Callable[[], object]) -> None:
        """Repeats `attempt` until the servers that it needs have started."""

        def succeeds() -> bool:
            try:
                attempt()
            except ConnectionError as error:
                raise Failure(str(error)) from error
            return True

        wait_for("the servers", succeeds, START_SECONDS_MAX, every=0.05, check=self.check)
