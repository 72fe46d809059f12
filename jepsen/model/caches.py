"""Cached reads: the pages, attributes and names that a mount and its kernel keep, and the Drops that end them."""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from protocol import Protocol
from state import MOUNTS, NOBODY, NONE, Change, State, Step, remember

FILE = 1  # The file that calls lock and programs map.


class Cache(NamedTuple):
    """What a mount and its kernel have cached, by inode."""

    copies: frozenset[int] = NONE  # Programs read these without asking.
    coming: frozenset[int] = NONE  # An answer is on its way to the kernel.
    noted: frozenset[int] = NONE  # The leader's memory: the mount may cache these.
    drops: frozenset[int] = NONE  # A Drop was sent, and the kernel has not obeyed yet.
    stale: frozenset[int] = NONE  # Copies and answers of a version that is outdated, or was refused.
    in_call: bool = False  # A write is under way. The kernel can't drop FILE before it is answered.
    dirty: bool = False  # A program has stored into a mapped page. The kernel can't drop it before it is written.
    unaware: bool = False  # The lock is lost, and the program still has the file mapped.


def cache_of(state: State, mount: int) -> Cache:
    return state.mounts[mount].extra


def update(state: State, mount: int, **values: Any) -> State:
    memory = state.mounts[mount]
    return remember(state, mount, memory._replace(extra=memory.extra._replace(**values)))


class Caches(Protocol):
    extra = Cache()

    def steps(self, state: State) -> Iterator[Step]:
        yield from super().steps(state)
        after = state
        for mount, memory in enumerate(state.mounts):
            if memory.near:
                yield from self.read(state, mount)
                yield from self.run_kernel(state, mount)
                after = self.drop_all(after, mount)
        if self.scene.elections:
            yield Step("a new leader begins, and knows of no cache", after)

    # ---- Programs and kernels

    def read(self, state: State, mount: int) -> Iterator[Step]:
        """A program reads, opens, or begins a write."""
        cache, who = cache_of(state, mount), MOUNTS[mount]
        for inode in self.scene.cached:
            is_free, title = self.is_free(state, mount, [inode]), self.scene.title(inode)
            if inode not in cache.copies | cache.coming and (is_free or not self.rules.reads_wait):
                yield self.fetch(update(state, mount, noted=cache.noted | {inode}), mount, inode)
            if inode in cache.copies and is_free and not (inode in cache.drops and self.rules.open_waits):
                broken = "the open finds an old copy" if self.lacks(state, mount, inode) else ""
                yield Step(f"{who}: open {title}", state, broken)
        if self.scene.calls and state.mounts[mount].left and not cache.in_call:
            yield Step(f"{who}'s kernel locks file {FILE} for a write", update(state, mount, in_call=True))

    def fetch(self, state: State, mount: int, inode: int) -> Step:
        after = update(state, mount, coming=cache_of(state, mount).coming | {inode})
        return Step(f"the leader answers {MOUNTS[mount]}'s read of {self.scene.title(inode)}", after)

    def run_kernel(self, state: State, mount: int) -> Iterator[Step]:
        """Answers and Drops reach the kernel on different threads, so in any order."""
        cache, who = cache_of(state, mount), MOUNTS[mount]
        if cache.in_call and self.rules.hold_waits and (after := self.send_drops(state, mount, [FILE])) != state:
            yield Step(f"{who}'s Hold waits for other mounts to drop file {FILE}", after)
        for inode in cache.coming:
            after = update(state, mount, coming=cache.coming - {inode}, copies=cache.copies | {inode})
            yield Step(f"{who} caches {self.scene.title(inode)}", after)
        for inode in cache.drops:
            if inode == FILE and (cache.in_call or cache.dirty):
                continue
            copies = cache.copies - {inode}
            coming = cache.coming - {inode} if self.rules.drop_overtakes else cache.coming
            stale = cache.stale & (copies | coming)
            after = update(state, mount, copies=copies, coming=coming, stale=stale, drops=cache.drops - {inode})
            yield Step(f"{who} drops {self.scene.title(inode)}", after)

    def may_lock(self, state: State, mount: int) -> bool:
        waits = FILE in cache_of(state, mount).drops and self.rules.lock_waits
        return super().may_lock(state, mount) and not waits

    # ---- Changes

    def defer(self, state: State, mount: int, change: Change) -> State | None:
        missing = self.missing(state, mount, change)
        if self.rules.hold_waits:
            for other, memory in enumerate(state.mounts):
                if other != mount and memory.near and missing & (memory.extra.copies | memory.extra.coming):
                    return None
        after = super().defer(state, mount, change)
        if after and self.rules.hold_drops:
            after = self.send_drops(after, mount, missing)
        return after and self.write_through(after, mount, change)

    def send(self, state: State, mount: int, change: Change) -> State | None:
        if cache_of(state, mount).in_call:
            return None  # The write has asked for the hold.
        after = super().send(state, mount, change)
        return after and self.write_through(after, mount, change)

    def write_through(self, state: State, mount: int, change: Change) -> State | None:
        """The kernel caches its own changes. It makes none while it waits for an answer about the inode."""
        cache, changed = cache_of(state, mount), self.scene.cached.intersection(change.changes)
        if changed & cache.coming:
            return None
        return update(state, mount, copies=cache.copies | changed, noted=cache.noted | changed, in_call=False)

    def apply(self, state: State, mount: int, change: Change, holder: int) -> State:
        after = super().apply(state, mount, change, holder)
        for other in range(len(state.mounts)):
            if other != mount:
                after = self.outdate(after, other, change.changes)
        return self.send_drops(after, mount, change.changes) if self.rules.change_drops else after

    def drop_entry(self, state: State, mount: int, place: int, refused: bool) -> State:
        after = super().drop_entry(state, mount, place, refused)
        if not refused:
            return after
        changes = state.mounts[mount].outbox[place].changes
        after, cache = self.outdate(after, mount, changes), cache_of(after, mount)
        if self.rules.refusal_drops and state.mounts[mount].near:
            after = update(after, mount, drops=cache.drops | (cache.copies | cache.coming).intersection(changes))
        return after

    def outdate(self, state: State, mount: int, inodes: Iterable[int]) -> State:
        cache = cache_of(state, mount)
        return update(state, mount, stale=cache.stale | (cache.copies | cache.coming).intersection(inodes))

    def send_drops(self, state: State, mount: int, inodes: Iterable[int]) -> State:
        """The leader tells the other mounts that it has noted. It waits for none."""
        for other, memory in enumerate(state.mounts):
            if other != mount and (told := memory.extra.noted.intersection(inodes)):
                state = update(state, other, noted=memory.extra.noted - told, drops=memory.extra.drops | told)
        return state

    # ---- Sessions

    def lose_touch(self, state: State, mount: int) -> Step:
        """Drops get lost while a mount is silent."""
        return super().lose_touch(update(state, mount, noted=NONE, drops=NONE), mount)

    def come_back(self, state: State, mount: int) -> Step:
        return super().come_back(self.drop_all(state, mount), mount)

    def begin_session(self, state: State, mount: int) -> Step:
        return super().begin_session(self.drop_all(state, mount), mount)

    def drop_all(self, state: State, mount: int) -> State:
        """A mount meets a leader that does not know what it caches."""
        cache = cache_of(state, mount)
        return update(state, mount, noted=NONE, drops=cache.copies | cache.coming if self.rules.return_drops else NONE)

    # ---- Promises

    def broken(self, state: State) -> str:
        for mount, memory in enumerate(state.mounts):
            for inode in memory.extra.copies - memory.extra.drops:
                if memory.near and self.lacks(state, mount, inode):
                    return f"{MOUNTS[mount]} keeps a wrong copy of {self.scene.title(inode)}, and no Drop is on its way"
        return "the calls wait for each other for ever" if self.is_stuck(state) else super().broken(state)

    def lacks(self, state: State, mount: int, inode: int) -> bool:
        """A copy is stale, or lacks a change that another mount has answered and that is not late."""
        return inode in cache_of(state, mount).stale or any(
            other != mount and inode in change.changes and inode not in memory.lost
            for other, memory in enumerate(state.mounts)
            for change in memory.outbox
        )

    def is_stuck(self, state: State) -> bool:
        """A kernel waits for an answer, all mounts are in touch, and only a fault or a new call can happen."""
        if not all(memory.near for memory in state.mounts):
            return False
        if not any(memory.extra.in_call or memory.extra.dirty for memory in state.mounts):
            return False
        if any(record.holder != NOBODY for record in state.inodes):
            return False  # The leader can recall it, and a Yield waits for no kernel.
        for mount, memory in enumerate(state.mounts):
            if any(self.process(state, mount)) or any(self.run_kernel(state, mount)):
                return False
            if memory.extra.in_call and any(self.run_programs(state, mount)):
                return False
        return True
