"""Scenes of short-lived processes, which often end without closing their files."""

from ..calls import ENDINGS, WHOLE, Actor, Call, Round, Turn, call
from .scene import Scene, opened

# With only two modes, a change often restores an earlier value.
MODES = ("600", "644")


class Jobs(Scene):
    """Each job opens the file after the previous one has closed it, exited or been killed."""

    files = ("f", "g")
    relies_on_close = True
    flags = ("RDWR", "RDWR", "RDWR|TRUNC", "RDWR|APPEND", "WRONLY", "WRONLY|TRUNC", "WRONLY|APPEND")

    def attach(self, actor: Actor) -> list[Call]:
        return []

    def round(self) -> Round:
        path = self.draw.tag() if self.draw.chance(0.5) else self.random.choice(self.files)
        first, second = self.random.sample(self.writers, 2)
        actors = self.random.choice([[first], [first, second]])
        turns = [it for actor in actors for it in self._job(actor, path, actor != first)]
        # The checker relies on another host's open after the last job of a round.
        last = self.random.choice([it for it in self.writers if it.host != actors[-1].host])
        look = opened(path, call("read", "new", WHOLE), call("fstat", "new"))
        turns.append(self.start(last, look + self.release() + [call("exit")], follows=True))
        return [*turns, Turn(first, look)]

    def start(self, actor: Actor, calls: list[Call], follows: bool) -> Turn:
        return Turn(actor, [call("spawn"), *calls])

    def release(self) -> list[Call]:
        return []

    def _job(self, actor: Actor, path: str, follows: bool) -> Round:
        draw, flags = self.draw, self.random.choice(self.flags)
        mode = self.random.choice(MODES)
        begin = [call("open", "out", path, draw.sometimes_sync(f"{flags}|CREAT"), mode)]
        if "RDWR" in flags and draw.chance(0.5):
            begin.append(call("read", "out", WHOLE))
        if draw.chance(0.6):
            begin.append(call("fchmod", "out", self.random.choice(MODES)))
        maps = "RDWR" in flags and draw.chance(0.6)
        if maps:
            begin += [call("ftruncate", "out", draw.bulk()), call("mmap", "out")]
        outlives = maps and draw.chance(0.5)
        begin += [call("close", "out")] * outlives + self._output(maps)
        end = self._output(maps) if draw.chance(0.7) else []
        if self.syncs_closes:
            end.append(call("msync" if outlives else "fsync", "out"))
        if maps and draw.chance(0.3):
            end.append(call("munmap", "out"))
        if not outlives and draw.chance(0.35):
            end += [call("close", "out"), *self.release()]
        # Meanwhile the next job may begin to wait for a lock.
        end = [call("idle", 0.01), *end, call(self.random.choice(ENDINGS))]
        return [self.start(actor, begin, follows), *self._meanwhile(actor, path), Turn(actor, end)]

    def _output(self, maps: bool) -> list[Call]:
        draw = self.draw
        length = draw.bulk() if draw.chance(0.5) else draw.length()
        if maps:
            return [call("store", "out", draw.offset(), length, draw.tag())]
        if draw.chance(0.3):
            return draw.writing("out", is_mapped=False)
        return [call("write", "out", length, draw.tag())]

    def _meanwhile(self, job: Actor, path: str) -> Round:
        """What others may do to a running job's file, and still expect a local file system."""
        if self.draw.chance(0.15):
            return [Turn(Actor(job.host, 0), opened(path, call("copy_sparsely", "new")))]
        if self.draw.chance(0.5):
            other = self.random.choice([it for it in self.writers if it != job])
            commit = opened(".", call("fsync", "new")) if self.syncs_closes else []
            return [Turn(other, [call("chmod", path, self.random.choice(MODES)), *commit])]
        return []


class Standby(Jobs):
    """A job locks a separate file before it opens its data, and the next one waits for the lock."""

    def create(self) -> list[Call]:
        sync = [call("fsync", "new")] if self.defers else []
        return super().create() + opened("lock", *sync, flags="WRONLY|CREAT")

    def start(self, actor: Actor, calls: list[Call], follows: bool) -> Turn:
        lock = [call("open", "lock", "lock", "RDWR"), call("lock", "lock", self.kind, "write")]
        return Turn(actor, [call("spawn"), *lock, *calls], overlaps=follows)

    def release(self) -> list[Call]:
        return self.random.choice([[], [call("unlock", "lock", self.kind)]])
