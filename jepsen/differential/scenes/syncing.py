"""Scenes whose programs keep their files open, and rely on `fsync` or O_SYNC."""

from collections.abc import Callable, Iterator

from ..calls import PAGE, SPARE, WHOLE, Actor, Call, Round, Turn, call
from .scene import ROUNDS, Scene, opened


class Barrier(Scene):
    """The ranks of a parallel job write their own parts of a file, and sync around a barrier."""

    def round(self) -> Round:
        ranks = self.random.sample(self.writers, self.random.randint(1, len(self.writers)))
        part = self.random.choice([500, PAGE, 10 * PAGE])
        writes: Round = []
        for number, actor in enumerate(ranks):
            skip = self.random.randrange(part)
            write = call("pwrite", "f", number * part + skip, part - skip, self.draw.tag())
            writes.append(Turn(actor, [write, call("fsync", "f")], overlaps=bool(writes)))
        reads: Round = []
        for actor in self.writers:
            read = call(self.random.choice(["pread", "sendfile_from"]), "f", 0, WHOLE)
            reads.append(Turn(actor, [call("fsync", "f"), read], overlaps=bool(reads)))
        return [*writes, *reads, Turn(ranks[0], [call("idle", 0.1), *self.draw.gap()])]


class Journal(Scene):
    """Services write records to files of their own, with or without O_SYNC, and never `fsync`.

    In the end they close the files, except on the spare mount, which is killed instead.
    """

    files = ()
    relies_on_close = True
    has_spare = True
    logs = ("x", "y", "z")

    def episode(self, is_over: Callable[[], bool] = lambda: False) -> Iterator[Round]:
        others = [it for it in self.writers if it.host != SPARE]
        creator = self.random.choice(others)
        paths = [f"{actor}{log}" for actor in self.writers for log in self.logs]
        existing = [it for it in paths if self.draw.chance(0.6)]
        yield [Turn(creator, self.create() + [it for path in existing for it in self._seed(path)])]
        yield [Turn(it, self.attach(it)) for it in self.writers]
        for _ in range(self.random.randint(3, ROUNDS)):
            if is_over():
                break
            yield self.round()
        for actor in self.writers:
            # The others may have to wait for a dead mount, which would prolong the run.
            if actor.host != SPARE or not is_over():
                reader = self.random.choice([it for it in others if it.host != actor.host])
                looks = (opened(f"{actor}{it}", call("read", "new", WHOLE)) for it in self.logs)
                yield [*self._end(actor), Turn(reader, [it for look in looks for it in look])]

    def attach(self, actor: Actor) -> list[Call]:
        # A synchronous write that waits for the bucket would hold up the others of its program.
        syncs = actor.host == SPARE or self.draw.chance(0.3)
        calls = []
        for log in self.logs:
            flags = [self.random.choice(["WRONLY", "RDWR"]), "CREAT"]
            flags += self.random.choice([[], ["APPEND"], ["APPEND"], ["TRUNC"]])
            flags += [self.random.choice(["SYNC", "DSYNC"])] * syncs
            calls.append(call("open", log, f"{actor}{log}", "|".join(flags)))
        return calls

    def round(self) -> Round:
        pause = call("idle", round(self.random.uniform(0, 0.6), 4))
        return [
            Turn(it, [pause, self._record(self.random.choice(self.logs))], it != self.writers[0])
            for it in self.writers
        ]

    def _seed(self, path: str) -> list[Call]:
        write = call("write", "new", self.draw.length(), self.draw.tag())
        sync = [call("fsync", "new")] if self.defers else []
        return opened(path, write, *sync, flags="WRONLY|CREAT")

    def _record(self, log: str) -> Call:
        how = self.random.choice(["write", "write", "rwf_append", "sendfile_to"])
        return call(how, log, self.random.randint(1, 2 * PAGE), self.draw.tag())

    def _end(self, actor: Actor) -> Round:
        records = [self._record(it) for it in self.logs]
        if actor.host == SPARE:
            drops = [call("close_blindly", it) for it in self.logs]
            return [Turn(actor, records, kills_mount=True), Turn(actor, drops)]
        steps = ("fsync", "close") if self.syncs_closes else ("close",)
        return [Turn(actor, records + [call(step, it) for it in self.logs for step in steps])]
