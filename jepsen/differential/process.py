"""Makes a program's calls, either itself or in a child process that exits or is killed."""

import os
import signal
import traceback
from dataclasses import dataclass
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any, NoReturn

from .calls import ENDINGS, Call, Value
from .files import Files


@dataclass(frozen=True)
class Child:
    pid: int
    pipe: Connection


class Process:
    """Between the call `spawn` and one of `ENDINGS`, a child makes the calls.

    No file may be open at `spawn`, because the child would inherit it and flush it in the end.
    """

    def __init__(self, root: str) -> None:
        self._files = Files(root)
        self._child: Child | None = None

    def fit(self, what: Call) -> Call:
        fitted: Call = self._ask("fit", what)
        return fitted

    def run(self, what: Call) -> Value:
        value: Value = None
        if what.name == "spawn":
            self._spawn()
        elif what.name in ENDINGS:
            self._end(kills=what.name == "kill")
        else:
            value = self._ask("run", what)
        return value

    def abandon(self) -> None:
        if self._child:
            self._end(kills=True)
        self._files.abandon()

    def _ask(self, method: str, what: Call) -> Any:
        if not self._child:
            return getattr(self._files, method)(what)
        self._child.pipe.send((method, what))
        return self._child.pipe.recv()

    def _spawn(self) -> None:
        ours, theirs = Pipe()
        if not (pid := os.fork()):
            ours.close()
            self._serve(theirs)
        theirs.close()
        self._child = Child(pid, ours)

    def _serve(self, pipe: Connection) -> NoReturn:
        """Exits without closing or unmapping anything, as most programs do."""
        try:
            while request := pipe.recv():
                pipe.send(getattr(self._files, request[0])(request[1]))
        except Exception:
            traceback.print_exc()
            raise
        finally:
            os._exit(0)

    def _end(self, kills: bool) -> None:
        assert self._child, "only a child can end"
        if kills:
            os.kill(self._child.pid, signal.SIGKILL)
        else:
            self._child.pipe.send(None)
        os.waitpid(self._child.pid, 0)
        self._child.pipe.close()
        self._child = None
