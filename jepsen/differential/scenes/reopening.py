"""Scenes whose programs open a file after the previous program has closed it."""

from ..calls import WHOLE, Actor, Call, Round, Turn, call
from ..draw import MODES
from .scene import Scene, opened


class Reopen(Scene):
    """Each program opens a file after the previous one has closed it. Nobody locks."""

    files: tuple[str, ...] = ("f", "g")
    directories: tuple[str, ...] = (".",)
    relies_on_close = True
    flags = ("RDONLY", "RDWR", "RDWR", "RDWR", "RDWR|APPEND", "WRONLY|APPEND", "RDWR|TRUNC")

    def attach(self, actor: Actor) -> list[Call]:
        # A file that another host has open is not delegated, so `g` stays closed.
        return [call("open", "f", "f", "RDWR")]

    def round(self) -> Round:
        actors = self.random.choices(self.writers, k=3)
        return [Turn(it, self.draw.gap() + self.work()) for it in actors]

    def work(self) -> list[Call]:
        file, other = self.random.sample(self.files, 2)
        if self.draw.chance(0.1):
            source = call("open", "source", other, "RDONLY")
            copy = self.session(file, "WRONLY", [self.draw.copy("source", "new")])
            return [source, *copy, call("close", "source")]
        if self.draw.chance(0.1):
            # The open revalidates the file, and so the older descriptor too.
            old = self.draw.reading("f", is_mapped=False)
            return [call("chmod", "f", "644"), *self.session("f", "RDONLY", old)]
        if self.draw.chance(0.15):
            return [call("chmod", file, self.random.choice(MODES)), *self.commit()]
        return self.visit(file, self.draw.sometimes_sync(self.random.choice(self.flags)))

    def visit(self, path: str, flags: str) -> list[Call]:
        calls = []
        for _ in range(self.random.randint(1, 3)):
            reads = "RDONLY" in flags or ("RDWR" in flags and self.draw.chance(0.5))
            calls += (self.draw.reading if reads else self.draw.writing)("new", False)
        if self.draw.chance(0.1):
            calls.append(call("fstat", "new"))
        if self.draw.chance(0.1):
            # The mapping outlives the descriptor.
            store = call("store", "new", self.draw.offset(), self.draw.length(), self.draw.tag())
            calls += [call("mmap", "new"), store]
            return [*self.session(path, flags, calls), call("munmap", "new")]
        return self.session(path, flags, calls)

    def session(self, path: str, flags: str, calls: list[Call]) -> list[Call]:
        sync = [call("fsync", "new")] if self.syncs_closes else []
        return opened(path, *calls, *sync, flags=flags)

    def commit(self) -> list[Call]:
        """Each directory reports only its own losses."""
        directories = self.directories if self.syncs_closes else ()
        return [it for path in directories for it in opened(path, call("fsync", "new"))]


class Names(Reopen):
    """Files and their directories are replaced, moved, linked and removed between the opens."""

    files = ("f",)
    directories = (".", "d", "e", "e/d")
    paths = ("x", "y", "d/x", "e/x", "e/d/x")

    def work(self) -> list[Call]:
        path, other = self.random.sample(self.paths, 2)
        directories = self.random.sample(self.directories[1:], 2)
        if self.draw.chance(0.5):
            flags = self.random.choice(self.flags) + self.random.choice(["", "|CREAT"])
            return self.visit(self.random.choice([path, path, "f"]), flags)
        write = call("write", "new", self.draw.length(), self.draw.tag())
        save = self.session("part", "WRONLY|CREAT|EXCL", [write])
        choices = [
            [*save, call("path", "rename", "part", "f")],
            [*save, call("path", "rename", "part", self.random.choice("fxy"))],
            [call("path", "rename", path, other)],
            [call("path", "rename", *directories)],
            [call("path", "link", self.random.choice([path, "f"]), other)],
            [call("path", "unlink", path), *self.commit(), call("path", "rmdir", directories[0])],
            [call("mkdir", directories[0]), *self.commit(), call("mkdir", directories[1])],
        ]
        return self.random.choice(choices) + self.commit()


class Outputs(Reopen):
    """Each program fills a new directory, which nobody else uses until the next stage reads it.

    Meanwhile a mount that defers has closed, unflushed data for a fault to find.
    """

    files = ("f",)

    def round(self) -> Round:
        writes: Round = []
        reads: Round = []
        for actor in self.writers:
            directory = self.draw.tag()
            paths = [f"{directory}/{it}" for it in self.random.choices("xyz", k=5)]
            calls = [call("mkdir", directory)]
            for path in paths:
                flags = self.random.choice(["RDWR", "WRONLY|APPEND", "RDWR|TRUNC"])
                calls += self.visit(path, f"{flags}|CREAT")
            if self.draw.chance(0.3):
                write = call("write", "new", self.draw.bulk(), self.draw.tag())
                calls += self.session(paths[0], "WRONLY|APPEND", [write])
            # Most of the flush age.
            writes.append(Turn(actor, [*calls, call("idle", 0.7)], overlaps=bool(writes)))
            looks = [it for path in paths for it in opened(path, call("read", "new", WHOLE))]
            reads.append(Turn(self.random.choice(self.writers), looks))
        return writes + reads

    def _onlooker(self, turn: Turn) -> list[Turn]:
        return []
