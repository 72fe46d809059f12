"""Runs all scenes side by side on one cluster, and injects faults meanwhile."""

import itertools
import os
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from ctypes import c_double
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from multiprocessing.sharedctypes import RawValue
from pathlib import Path
from random import Random

from launcher.processes import Failure

from .bucket import Bucket
from .calls import SPARE, Event, Fault
from .checker import ended_out_of_contact, recovered_late, violation
from .cluster import CONTAINED, Attach, Cluster, mount_directly, revocations
from .outages import without_passing_errors
from .pods import publish
from .program import Hung
from .report import difference, timeline
from .scenes import SCENES
from .symptoms import symptom
from .team import Team

FAULTS = ("upgrade", "crash", "transfer", "kill", "outage", "kill-spare")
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
    io_timeout: int
    keep_going: bool


@dataclass
class Tally:
    rounds: int = 0
    calls: int = 0
    passing_errors: int = 0
    excused: int = 0
    late_recoveries: int = 0
    failures: Counter[str] = field(default_factory=Counter)


def say(text: str) -> None:
    """One write, so that the lines of several scenes do not mix."""
    print(f"{text}\n", end="", flush=True)


class Runner:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._faults: list[Fault] = []
        self._over = threading.Event()
        self._one_fault = threading.Lock()
        self._outage_until = RawValue(c_double, 0)
        self._tallies = {scene: Tally() for scene in settings.scenes}
        os.umask(0o022)
        os.chmod(".", 0o711)
        nodes = 3 if {"transfer", "kill"} & set(settings.faults) else 1
        direct = partial(mount_directly, own_group="partition" in settings.faults)
        attach: Attach = publish if settings.csi else direct
        self._bucket = Bucket() if "outage" in settings.faults else None
        flags = [f"--io-timeout={settings.io_timeout}s"] if self._bucket else []
        users = [it for it in settings.scenes if SCENES[it].has_spare]
        spare = [SPARE] if users and "kill-spare" in settings.faults else []
        self._cluster = Cluster(
            settings.program,
            nodes,
            settings.hosts + spare,
            settings.mount_flags + flags,
            settings.encrypt,
            attach,
            s3_url=self._bucket.url if self._bucket else None,
        )
        mounts = {host: f"{it.path}/work" for host, it in self._cluster.mounts.items()}
        for directory in ("local", mounts["a"]):
            os.mkdir(directory)
            os.chmod(directory, 0o777)
        self._teams = {}
        for scene in settings.scenes:
            own = {host: it for host, it in mounts.items() if host != SPARE or scene in users}
            self._teams[scene] = Team("local", own, self._outage_until, self._kill_spare)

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
            counts = f"{it.failures.total()} wrong, {it.excused} ended by a fault"
            if it.passing_errors:
                counts += f", {it.passing_errors} errors in outages"
            if it.late_recoveries:
                counts += f", {it.late_recoveries} ended by a late recovery"
            say(f"{scene}: {it.calls} calls in {it.rounds} rounds, {counts}")
        kinds = [it.kind for it in self._faults]
        say("faults: " + ", ".join(f"{kinds.count(it)} {it}" for it in self._settings.faults))
        for scene, it in self._tallies.items():
            for text, count in it.failures.most_common():
                say(f"{count} wrong in {scene}: {text}")
        return survived and not any(it.failures for it in self._tallies.values())

    def _disturb(self) -> None:
        """Returns once the time is over and every kind of fault has happened."""
        settings, random = self._settings, Random(self._settings.seed)
        deadline = time.monotonic() + settings.seconds
        # A scene chooses the moment at which the spare mount is killed.
        kinds = [it for it in settings.faults if it != "kill-spare"]
        kinds = random.sample(kinds, len(kinds))
        for count, kind in enumerate(itertools.cycle(kinds)):
            self._let_work(random.uniform(2, 5))
            if self._over.is_set() or (count >= len(kinds) and time.monotonic() >= deadline):
                return
            hosts = [it for it in settings.hosts if kind != "kill-mount" or it != CONTAINED]
            self._inject(kind, random.choice(hosts))
        self._let_work(settings.seconds)

    def _let_work(self, seconds: float) -> None:
        # The users of the spare mount often wait for it, and would hold up the faults.
        tallies = (it for name, it in self._tallies.items() if SPARE not in self._teams[name].hosts)
        goals = [(it, it.rounds + ROUNDS_PER_FAULT) for it in tallies]
        while not self._over.wait(seconds) and any(it.rounds < goal for it, goal in goals):
            seconds = 0.2

    def _inject(self, kind: str, host: str) -> None:
        mount = self._cluster.mounts[host]
        actions: dict[str, tuple[str, Callable[[], None]]] = {
            "upgrade": (host, mount.upgrade),
            "crash": (host, mount.crash),
            "transfer": ("the leader", self._cluster.transfer),
            "kill": ("the leader", self._cluster.kill_leader),
            "outage": ("the bucket", self._outage),
            "kill-spare": (host, partial(self._cluster.kill_mount, host)),
            "freeze": (host, mount.freeze),
            "partition": (host, mount.partition),
            "kill-mount": (host, partial(self._cluster.kill_mount, host)),
        }
        target, action = actions[kind]
        earlier = [it for it in self._faults if it.kind == kind == "crash" and it.target == host]
        if earlier and self._over.wait(earlier[-1].began + CRASH_SPACING - time.monotonic()):
            return
        with self._one_fault:
            fault = Fault(kind, target, time.monotonic(), io_timeout=self._settings.io_timeout)
            self._faults.append(fault)
            action()
            fault.ended = time.monotonic()

    def _kill_spare(self, host: str) -> None:
        self._inject("kill-spare", host)

    def _outage(self) -> None:
        """It lasts for two timeouts, so that calls also follow those that have failed."""
        assert self._bucket, "a run with outages has an S3 server"
        timeout = self._settings.io_timeout
        self._outage_until.value = float("inf")
        try:
            self._bucket.outage(2 * timeout + 1)
        finally:
            self._outage_until.value = time.monotonic() + timeout

    def _scene(self, scene: str) -> None:
        try:
            for number in itertools.count(1):
                if self._over.is_set():
                    return
                syncs = not SCENES[scene].relies_on_close or number % 3 == 0
                self._episode(scene, f"{scene}-{number}", self._settings.defers and syncs)
        except (Hung, Failure) as error:
            self._tallies[scene].failures["it could not go on"] += 1
            say(f"FAILED {scene}: {error}")
        finally:
            self._over.set()

    def _episode(self, scene: str, name: str, syncs: bool) -> None:
        began = time.monotonic()
        settings, team, tally = self._settings, self._teams[scene], self._tallies[scene]
        history: list[Event] = []
        team.enter(name)
        drawn = SCENES[scene](f"{settings.seed}/{name}", team.hosts, syncs, settings.defers)
        may_lose = settings.defers and not syncs
        for turns in drawn.episode(self._over.is_set):
            events = team.play(turns)
            history += events
            tally.rounds += 1
            tally.calls += sum(it.call.name != "idle" for it in events)
            lasting = without_passing_errors(events, self._faults)
            tally.passing_errors += len(events) - len(lasting)
            differs = any(it.got != it.expected for it in lasting)
            if differs and may_lose and recovered_late(began, self._faults, revocations()):
                tally.late_recoveries += 1
                # A rejected name would fail the removals of later episodes.
                has_directory = history[0].got == history[0].expected
                for host in settings.hosts if has_directory else ():
                    self._cluster.mounts[host].clear_losses(f"work/{name}")
                return
            if wrong := violation(events, self._faults, history):
                text = symptom(wrong, events, self._faults)
                tally.failures[text] += 1
                self._report(name, wrong, history, text, tally.failures[text])
                if not settings.keep_going:
                    self._over.set()
                return
            if differs or ended_out_of_contact(events, self._faults):
                tally.excused += 1
                return

    def _report(self, name: str, wrong: Event, history: list[Event], text: str, count: int) -> None:
        moment = datetime.fromtimestamp(time.time() - time.monotonic() + wrong.began, UTC)
        head = f"FAILED {name} at {moment:%T.%f} UTC: {difference(wrong)}"
        everything = timeline(history, self._faults, wrong.began)
        Path(f"{name}.calls").write_text("\n".join([head, *everything, ""]))
        if count > 1:
            say(f"FAILED {name}: {text}")
            return
        before = (it for it in history if it.began <= wrong.ended and it is not wrong)
        recent = [it for it in before if not it.actor.is_reader][-20:]
        lines = timeline([*recent, wrong], self._faults, wrong.began)
        columns = f"     began     ended  (all calls are in {name}.calls)"
        say("\n".join([head, f"  symptom: {text}", columns, *lines]))
