"""A process that makes one actor's calls, in the local directory and on its mount."""

import os
import time
import traceback
from collections.abc import Sequence
from ctypes import c_double
from dataclasses import replace
from multiprocessing import Pipe
from typing import Any

from .calls import Actor, Call, Event, Value
from .files import libc
from .outages import can_go_on
from .process import Process

NOBODY = 65534
CLONE_NEWPID = 0x20000000
# Longer than every timeout of a mount.
PATIENCE = 240
# In seconds. A program pauses for this long before it repeats a call that has failed.
RETRY_PAUSE = 0.2

Script = list[tuple[Call, Value]]


class Hung(Exception):
    """A program has not responded."""


class Performer:
    """The part that runs in the process.

    `outage_until` is shared memory with the moment until which the bucket may cause errors.
    """

    def __init__(self, actor: Actor, local: str, mount: str, outage_until: c_double) -> None:
        self._actor, self._roots, self._outage_until = actor, (local, mount), outage_until
        self._local, self._mount = Process(local), Process(mount)

    def enter(self, directory: str) -> None:
        self._local.abandon()
        self._mount.abandon()
        self._local, self._mount = (Process(f"{root}/{directory}") for root in self._roots)

    def rehearse(self, calls: Sequence[Call]) -> Script:
        fitted = map(self._local.fit, calls)
        return [(it, None if it.name == "idle" else self._local.run(it)) for it in fitted]

    def perform(self, script: Script) -> list[Event]:
        """Stops at the first difference, because later calls may rely on a lock that failed."""
        events = []
        for call, expected in script:
            events.append(self._attempt(call, expected))
            while events[-1].went_on and call.name != "close":
                time.sleep(RETRY_PAUSE)
                events.append(self._attempt(call, expected))
            if events[-1].stops:
                break
        return events

    def _attempt(self, call: Call, expected: Value) -> Event:
        began = time.monotonic()
        got = self._mount.run(call)
        event = Event(self._actor, call, expected, got, began, time.monotonic())
        if got != expected and began <= self._outage_until.value and can_go_on(event):
            return replace(event, went_on=True)
        return event


class Program:
    """Forks, so create all programs before the first thread."""

    def __init__(self, actor: Actor, local: str, mount: str, outage_until: c_double) -> None:
        self.actor = actor
        self._pipe, theirs = Pipe()
        self._pid = os.fork()
        if self._pid:
            theirs.close()
            return
        try:
            self._pipe.close()
            confine(actor)
            performer = Performer(actor, local, mount, outage_until)
            while request := theirs.recv():
                theirs.send(getattr(performer, request[0])(request[1]))
        except (EOFError, ConnectionError):
            pass
        except Exception:
            traceback.print_exc()
            raise
        finally:
            os._exit(0)

    def ask(self, method: str, argument: object) -> None:
        """Starts a method of `Performer`."""
        self._pipe.send((method, argument))

    def response(self) -> Any:
        if not self._pipe.poll(PATIENCE):
            raise Hung(f"{self.actor} has not finished within {PATIENCE} s")
        return self._pipe.recv()

    def end(self) -> None:
        self._pipe.send(None)
        os.waitpid(self._pid, 0)


def confine(actor: Actor) -> None:
    """Writers give up root, so that modes matter. The second one also gets a PID namespace."""
    os.umask(0o022)
    if actor.is_reader or os.geteuid() != 0:
        return
    if actor.number == 2:
        libc("unshare", CLONE_NEWPID)
        if child := os.fork():
            os.waitpid(child, 0)
            os._exit(0)
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)
