"""Shared memory maps: programs store into cached pages without a call, and the kernel writes them back at any time."""

from collections.abc import Iterator

from caches import FILE, Caches, cache_of, update
from state import LOCK, MOUNTS, OLD, State, Step, altered, remember


class Maps(Caches):
    """The file is one page. A scene's menu must begin with its write."""

    def steps(self, state: State) -> Iterator[Step]:
        yield from super().steps(state)
        for mount in range(len(state.mounts)):
            yield from self.use_map(state, mount)

    def fetch(self, state: State, mount: int, inode: int) -> Step:
        """Keeps states few: the page arrives at once. `Caches` shows that a Drop voids a slow one."""
        after = update(state, mount, copies=cache_of(state, mount).copies | {inode})
        return Step(f"{MOUNTS[mount]} reads the page", after)

    def use_map(self, state: State, mount: int) -> Iterator[Step]:
        """The mount does not learn of a store, so no hold and no silence can stop one."""
        memory, cache, who = state.mounts[mount], cache_of(state, mount), MOUNTS[mount]
        if cache.dirty:
            return
        is_locked = LOCK in memory.uses
        if memory.left and FILE in cache.copies and (is_locked or cache.unaware or LOCK not in self.scene.uses):
            after = update(remember(state, mount, memory._replace(left=memory.left - 1)), mount, dirty=True)
            is_old = is_locked and memory.live and self.lacks(state, mount, FILE)
            yield Step(f"{who}: store into the page", after, "the page is old under a lock" if is_old else "")
        if cache.unaware:
            yield Step(f"{who}: unmap and close", update(state, mount, unaware=False))

    def run_kernel(self, state: State, mount: int) -> Iterator[Step]:
        yield from super().run_kernel(state, mount)
        if cache_of(state, mount).dirty:
            yield from self.write_back(state, mount)

    def write_back(self, state: State, mount: int) -> Iterator[Step]:
        """The kernel writes the whole page, also the bytes that nobody has stored into."""
        cache, text = cache_of(state, mount), f"{MOUNTS[mount]}'s kernel writes the page back"
        clean = update(state, mount, dirty=False)
        if cache.unaware and self.rules.loss_voids_pages:
            after = update(clean, mount, stale=cache.stale | {FILE}, drops=cache.drops | {FILE})
            yield Step(f"{text}, and it is discarded", after)
            return
        change = self.choices(state, mount, self.number(state, mount))[0]
        if FILE in cache.stale:
            over = ((FILE, OLD),) if self.rules.page_has_version else change.over
            change = altered(change, over=over, blind=True)
        if deferred := self.defer(clean, mount, change):
            yield Step(f"{text}, deferred", deferred)

    def may_lock(self, state: State, mount: int) -> bool:
        return super().may_lock(state, mount) and not cache_of(state, mount).unaware

    def may_unlock(self, state: State, mount: int) -> bool:
        waits = cache_of(state, mount).dirty and self.rules.unlock_writes_pages
        return super().may_unlock(state, mount) and not waits

    def begin_session(self, state: State, mount: int) -> Step:
        memory = state.mounts[mount]
        if LOCK in memory.uses:
            state = update(state, mount, unaware=True)
            if memory.outbox:  # These writes are dropped, but the page has them.
                state = self.outdate(state, mount, [FILE])
        return super().begin_session(state, mount)
