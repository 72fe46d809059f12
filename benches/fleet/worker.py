"""What a client does in a training job, and what must be in the volume afterwards."""

import random
from collections import Counter

from comparison.content import expect

from .clients import Client
from .progress import phase
from .tasks import each

CHECKPOINT_BYTES = 8192


class Worker:
    def __init__(self, client: Client, top: str, seed: int, counter: str = "") -> None:
        """Workers with the same `counter` share a lock."""
        self.client, self.top = client, top
        self.choice = random.Random(f"{seed} {client.name}")
        self.home = f"{top}/{client.name}"
        self.counter = f"{top}/counters/{counter or client.name}"
        self.logged = ""
        self.lines = 0
        # Those whose close returned before the commit. Only library clients can tell.
        self.deferred_lines = 0
        self.published: dict[str, int] = {}
        self.increments = 0

    def log(self) -> None:
        line = f"{self.client.name} has a loss of {self.choice.random():.6f}\n"
        self.deferred_lines += bool(self.client.call("append", f"{self.home}/log", line))
        self.logged += line
        self.lines += 1

    def publish(self, size: int = CHECKPOINT_BYTES) -> None:
        path = f"{self.top}/checkpoints/{self.client.name}-{len(self.published)}"
        self.client.call("write", f"{path}.part", checkpoint(path, size))
        self.client.call("rename", f"{path}.part", path)
        self.published[path] = size

    def increment(self) -> None:
        """This loses an update unless the lock is exclusive and the read is current."""
        self.client.call("lock", self.counter)
        value = int(self.client.call("read", self.counter) or 0)
        self.client.call("write", self.counter, str(value + 1))
        self.increments += 1
        self.client.call("unlock")

    def verify_files(self, reader: Client) -> None:
        if self.logged:
            reader.verify(f"{self.home}/log", self.logged.encode())
        for path, size in self.published.items():
            reader.verify(path, checkpoint(path, size).encode())


def checkpoint(path: str, size: int) -> str:
    return random.Random(path).randbytes(size // 2).hex()


def prepare(workers: list[Worker], at_once: int) -> None:
    phase("Create the directories")
    for shared in ("counters", "checkpoints"):
        workers[-1].client.call("mkdir", f"{workers[-1].top}/{shared}")
    each(lambda it: it.client.call("mkdir", it.home), workers, at_once)


def verify(workers: list[Worker], readers: list[Client]) -> None:
    """Checks all that was acknowledged to the workers. The readers must be other clients."""
    phase("Verify what the clients wrote")
    counters: Counter[str] = Counter()
    for worker in workers:
        counters[worker.counter] += worker.increments

    def verify_share(number: int) -> None:
        reader, share = readers[number], slice(number, None, len(readers))
        for worker in workers[share]:
            worker.verify_files(reader)
        for path, count in list((+counters).items())[share]:
            expect(f"the value of {path}", reader.call("read", path), str(count))

    each(verify_share, range(len(readers)))
    found = readers[0].call("count", f"{workers[0].top}/checkpoints")
    expect("the number of checkpoints", found, sum(len(it.published) for it in workers))
