"""Runs all scenes side by side on one cluster, and injects faults meanwhile."""

import itertools
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random

from launcher.processes import Failure

from .calls import Event, Fault
from .checker import recovered_late, violation
from .cluster import CONTAINED, Attach, Cluster, mount_directly, revocations
from .pods import publish
from .program import Hung
from .report import difference, timeline
from .scenes import SCENES
from .team import Team

FAULTS = ("upgrade", "crash", "transfer", "kill")
# These take long, so they run only on request.
MOUNT_FAULTS = ("freeze", "partition", "kill-mount")
# A keeper gives up after five crashes within a minute.
CRASH_SPACING = 20
# On a slow machine, a run takes longer instead of checking nothing between two faults.
ROUNDS_PER_FAULT = 3


@dataclass(frozen=True)
class Settings:
    program: str
    seed: int
    seconds: int
    hosts: list[str]
    scenes: list[str]
    faults: list[str]
    mount_flags: list[str]
    defers: bool
    encrypt: bool
    csi: bool
    keep_going: bool


@dataclass
class Tally:
    rounds: int = 0
    calls: int = 0
    crash_errors: int = 0
    late_recoveries: int = 0
    failures: int = 0


def say(text: str) -> None:
    """One write, so that the lines of several scenes do not mix."""
    print(f"{text}\n", end="", flush=True)


class Runner:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._faults: list[Fault] = []
        self._over = threading.Event()
        self._tallies = {scene: Tally() for scene in settings.scenes}
        os.umask(0o022)
        os.chmod(".", 0o711)
        nodes = 3 if {"transfer", "kill"} & set(settings.faults) else 1
        direct = partial(mount_directly, own_group="partition" in settings.faults)
        attach: Attach = publish if settings.csi else direct
        self._cluster = Cluster(
            settings.program, nodes, settings.hosts, settings.mount_flags, settings.encrypt, attach
        )
        mounts = {host: f"{it.path}/work" for host, it in self._cluster.mounts.items()}
        for directory in ("local", mounts["a"]):
            os.mkdir(directory)
            os.chmod(directory, 0o777)
        self._teams = {scene: Team("local", mounts) for scene in settings.scenes}

    def run(self) -> bool:
        """Returns whether everything was right."""
        survived = True
        with ThreadPoolExecutor(len(self._teams)) as pool:
            jobs = [pool.submit(self._scene, scene) for scene in self._teams]
            try:
                self._disturb()
            except Failure as error:
                say(f"FAILED: {error}")
                survived = False
            finally:
                self._over.set()
            for job in jobs:
                job.result()
        for scene, it in self._tallies.items():
            counts = f"{it.failures} wrong, {it.crash_errors} reported a crash"
            if it.late_recoveries:
                counts += f", {it.late_recoveries} ended by a late recovery"
            say(f"{scene}: {it.calls} calls in {it.rounds} rounds, {counts}")
        kinds = [it.kind for it in self._faults]
        say("faults: " + ", ".join(f"{kinds.count(it)} {it}" for it in self._settings.faults))
        return survived and not any(it.failures for it in self._tallies.values())

    def _disturb(self) -> None:
        """Returns once the time is over and every kind of fault has happened."""
        settings, random = self._settings, Random(self._settings.seed)
        deadline = time.monotonic() + settings.seconds
        kinds = random.sample(settings.faults, len(settings.faults))
        for count, kind in enumerate(itertools.cycle(kinds)):
            self._let_work(random.uniform(2, 8))
            if self._over.is_set() or (count >= len(kinds) and time.monotonic() >= deadline):
                return
            hosts = [it for it in settings.hosts if kind != "kill-mount" or it != CONTAINED]
            self._inject(kind, random.choice(hosts))
        self._let_work(settings.seconds)

    def _let_work(self, seconds: float) -> None:
        goals = [(it, it.rounds + ROUNDS_PER_FAULT) for it in self._tallies.values()]
        while not self._over.wait(seconds) and any(it.rounds < goal for it, goal in goals):
            seconds = 0.2

    def _inject(self, kind: str, host: str) -> None:
        mount = self._cluster.mounts[host]
        actions: dict[str, tuple[str, Callable[[], None]]] = {
            "upgrade": (host, mount.upgrade),
            "crash": (host, mount.crash),
            "transfer": ("the leader", self._cluster.transfer),
            "kill": ("the leader", self._cluster.kill_leader),
            "freeze": (host, mount.freeze),
            "partition": (host, mount.partition),
            "kill-mount": (host, partial(self._cluster.kill_mount, host)),
        }
        target, action = actions[kind]
        earlier = [it for it in self._faults if it.kind == kind == "crash" and it.target == host]
        if earlier and self._over.wait(earlier[-1].began + CRASH_SPACING - time.monotonic()):
            return
        fault = Fault(kind, target, time.monotonic())
        self._faults.append(fault)
        action()
        fault.ended = time.monotonic()

    def _scene(self, scene: str) -> None:
        try:
            for number in itertools.count(1):
                if self._over.is_set():
                    return
                syncs = not SCENES[scene].relies_on_close or number % 3 == 0
                self._episode(scene, f"{scene}-{number}", self._settings.defers and syncs)
        except Hung as error:
            self._tallies[scene].failures += 1
            say(f"FAILED {scene}: {error}")
        finally:
            self._over.set()

    def _episode(self, scene: str, name: str, syncs: bool) -> None:
        began = time.monotonic()
        settings, team, tally = self._settings, self._teams[scene], self._tallies[scene]
        history: list[Event] = []
        team.enter(name)
        drawn = SCENES[scene](f"{settings.seed}/{name}", settings.hosts, syncs, settings.defers)
        may_lose = settings.defers and not syncs
        for turns in drawn.episode(self._over.is_set):
            events = team.play(turns)
            history += events
            tally.rounds += 1
            tally.calls += sum(it.call.name != "idle" for it in events)
            differs = any(it.got != it.expected for it in events)
            if differs and may_lose and recovered_late(began, self._faults, revocations()):
                tally.late_recoveries += 1
                # A rejected name would fail the removals of later episodes.
                has_directory = history[0].got == history[0].expected
                for mount in self._cluster.mounts.values() if has_directory else ():
                    mount.clear_losses(f"work/{name}")
                return
            if wrong := violation(events, self._faults):
                tally.failures += 1
                self._report(name, wrong, history)
                if not settings.keep_going:
                    self._over.set()
                return
            if differs:
                tally.crash_errors += 1
                return

    def _report(self, name: str, wrong: Event, history: list[Event]) -> None:
        moment = datetime.fromtimestamp(time.time() - time.monotonic() + wrong.began, UTC)
        head = f"FAILED {name} at {moment:%T.%f} UTC: {difference(wrong)}"
        everything = timeline(history, self._faults, wrong.began)
        Path(f"{name}.calls").write_text("\n".join([head, *everything, ""]))
        before = (it for it in history if it.began <= wrong.ended and it is not wrong)
        recent = [it for it in before if not it.actor.is_reader][-20:]
        lines = timeline([*recent, wrong], self._faults, wrong.began)
        say("\n".join([head, f"     began     ended  (all calls are in {name}.calls)", *lines]))
