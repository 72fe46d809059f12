"""The whole fleet works while clients lose power and leaders change."""

import itertools
import os
import signal
import time
from collections.abc import Callable
from functools import partial

from ..bench import Bench, Site
from ..clients import Client
from ..progress import phase
from ..report import Result
from ..tasks import looping
from ..timeline import Timeline
from ..worker import Worker, prepare, verify

DEATH_SECONDS = 5
ELECTION_SECONDS = 20
READS_PER_STEP = 4
WORKERS_PER_LOCK = 4
LATENCY_MAX = 2
PROBES = ("lock", "unlock", "rename", "snapshot")
TOP = "churn"


class Job:
    """The steps that the row's threads repeat."""

    def __init__(self, site: Site) -> None:
        self.cluster, self.dataset = site.cluster, site.dataset
        self.timeline = Timeline()
        self.snapshots = 0

    def step(self, worker: Worker) -> None:
        with self.timeline.timed("step"):
            for _ in range(READS_PER_STEP):
                self.dataset.read_one(worker.client, worker.choice)
            worker.log()
            worker.increment()
            worker.publish()

    def die(self, worker: Worker) -> None:
        """Ends with a lock, cached names and, on a mount, unflushed data."""
        client = worker.client
        if client.is_dead:
            return
        client.call("lock", f"{worker.home}/lock")
        self.dataset.read_one(client, worker.choice)
        worker.publish()
        client.call("append", f"{worker.home}/unsynced", "This line may be lost.\n")
        # Its connections stay open and silent.
        with self.timeline.timed("death"):
            os.kill(client.pid, signal.SIGSTOP)
        client.is_dead = True

    def change_leader(self) -> None:
        cluster, old = self.cluster, self.cluster.leader()
        if len(self.timeline.spans["election"]) % 2:
            with self.timeline.timed("election"):
                cluster.transfer()
        else:
            with self.timeline.timed("election"):
                cluster.kill(old)
                cluster.leader()
            cluster.start(old)

    def prober(self, client: Client) -> Callable[[], None]:
        """Locks a file and renames a directory that no other client uses."""
        home, numbers = f"unrelated/{client.name}", itertools.count()
        client.call("mkdir", f"{home}/0")
        client.call("write", f"{home}/0/file", home)

        def probe() -> None:
            number = next(numbers)
            with self.timeline.timed("lock"):
                client.call("lock", f"{home}/lock")
            with self.timeline.timed("unlock"):
                client.call("unlock")
            with self.timeline.timed("rename"):
                client.call("rename", f"{home}/{number}", f"{home}/{number + 1}")
            with self.timeline.timed("read"):
                client.verify(f"{home}/{number + 1}/file", home.encode())

        return probe

    def snapshot(self) -> None:
        words = (self.cluster.volume, "/unrelated/project", "--name", f"s{self.snapshots}")
        with self.timeline.timed("snapshot"):
            self.cluster.command("snapshot", "create", *words)
        self.snapshots += 1


def run(bench: Bench, result: Result) -> None:
    job, seed = Job(bench.large()), bench.settings.seed
    cluster, load = job.cluster, bench.settings.load
    step_seconds = load["step_seconds"]
    seconds = ELECTION_SECONDS * (3 if bench.settings.scale >= 1 else 2)
    probers = bench.mount_clients(cluster, 1) + bench.library_clients(cluster, 1)
    probes = [job.prober(it) for it in probers]
    probers[0].call("mkdir", "unrelated/project")
    probers[0].call("write", "unrelated/project/file", TOP)
    # Each victim has a process of its own, so that it can be frozen alone.
    starts = itertools.cycle([bench.mount_clients, bench.library_clients])
    victims = []
    for start in itertools.islice(starts, seconds // DEATH_SECONDS):
        (client,) = start(cluster, 1)
        bench.cleanup.callback(kill_if_frozen, client)
        victims.append(Worker(client, TOP, seed))
    clients = bench.fleet(cluster)
    locks = len(clients) // WORKERS_PER_LOCK
    workers = [Worker(it, TOP, seed, str(number % locks)) for number, it in enumerate(clients)]
    prepare(workers + victims, bench.settings.busy(len(workers + victims)))

    term = cluster.metric(cluster.leader(), "term_number")
    label = f"A step: {READS_PER_STEP} reads, a log line, a locked update and a checkpoint"
    with bench.measure(cluster, result.costs, label) as cost, looping(result.errors) as loops:
        job.timeline.began = time.monotonic()
        for worker in workers:
            first = worker.choice.random() * step_seconds
            loops.start(partial(job.step, worker), step_seconds, first)
        for number, victim in enumerate(victims):
            loops.start(partial(job.die, victim), seconds, first=number * DEATH_SECONDS)
        for probe in probes:
            loops.start(probe, every=load["probe_seconds"])
        loops.start(job.snapshot, every=load["snapshot_seconds"])
        loops.start(job.change_leader, ELECTION_SECONDS, first=ELECTION_SECONDS * 0.4)
        time.sleep(seconds)
    cost.count = len(job.timeline.spans["step"])
    result.figures = {
        "Files in the volume": job.dataset.files,
        "Deaths": sum(it.client.is_dead for it in victims),
        "Leader changes": len(job.timeline.spans["election"]),
        "Raft terms": cluster.metric(cluster.leader(), "term_number") - term,
        "Steps that were due": round(len(workers) * seconds / step_seconds),
        "Steps per second, offered": len(workers) / step_seconds,
        "Steps per second, completed": cost.count / cost.seconds,
    }
    judge(job.timeline, len(workers), result)

    readers = bench.library_clients(cluster, 32)
    verify(workers + victims, readers)
    for number in range(job.snapshots):
        readers[0].verify(f".snapshots/s{number}/file", TOP.encode())
    phase("Take the locks of the dead clients")
    for victim in victims:
        readers[0].call("lock", f"{victim.home}/lock")
        readers[0].call("unlock")
    phase("Compare the replicas")
    cluster.verify_replicas()


def kill_if_frozen(client: Client) -> None:
    if client.is_dead:
        os.kill(client.pid, signal.SIGKILL)


def judge(timeline: Timeline, clients: int, result: Result) -> None:
    for kind in ("election", "step", "read", *PROBES):
        result.figures |= timeline.distribution(kind)
    longest = {kind: max(timeline.latencies(kind, without="election")) for kind in PROBES}
    for kind, seconds in longest.items():
        result.figures[f"Longest {kind} without elections, s"] = seconds
        result.figures |= timeline.worst(kind, without="election", faults=("election", "death"))
    shown = ", ".join(f"{kind} {seconds:.2f} s" for kind, seconds in longest.items())
    measured = f"{len(result.errors)} errors with {clients:,} clients; at most: {shown}"
    result.judge(max(longest.values()) <= LATENCY_MAX, measured)
