"""A quota that all mounts charge, although no change names it."""

from collections.abc import Iterable, Iterator

from protocol import Protocol
from state import MOUNTS, Change, State, Step, altered, is_empty, remember


def cost(change: Change) -> int:
    """The room that a mount expects a change to need: 1 for a new file, and 1 for its first content."""
    return int(change.text.startswith("create") or (change.text.startswith("write") and is_empty(change.over[0][1])))


class Quota(Protocol):
    """Room is set aside for each change, and returns when that is processed. Idle room would only delay others."""

    extra = False  # Only for checks: a late change of this mount was refused.

    def steps(self, state: State) -> Iterator[Step]:
        yield from super().steps(state)
        for mount, memory in enumerate(state.mounts):
            if any(change.room == "reserved" for change in memory.outbox):
                outbox = tuple(altered(change, room="passed") if change.room else change for change in memory.outbox)
                after = remember(state, mount, memory._replace(outbox=outbox))
                yield Step(f"{MOUNTS[mount]} is silent, its room is passed over", after)

    def defer(self, state: State, mount: int, change: Change) -> State | None:
        if cost(change) and self.rules.room == "reserved":
            if self.free(state) < 1:
                return None
            change = altered(change, room="reserved")
        elif cost(change) and self.rules.room != "none":
            if self.free(state) - sum(map(cost, state.mounts[mount].outbox)) < 1:
                return None
        return super().defer(state, mount, change)

    def send(self, state: State, mount: int, change: Change) -> State | None:
        after = super().send(state, mount, change)
        return after if after and self.fits(state, after) else None

    def process_change(self, state: State, mount: int, place: int) -> Iterator[Step]:
        change = state.mounts[mount].outbox[place]
        for step in super().process_change(state, mount, place):
            if change.room == "reserved" or self.rules.room == "trusted" or self.fits(state, step.state):
                yield step
            else:
                after = self.idle(self.drop_entry(state, mount, place, True), mount)
                yield Step(f"{MOUNTS[mount]}'s '{change.text}' is refused by the quota", after)

    def drop_entry(self, state: State, mount: int, place: int, refused: bool) -> State:
        memory = state.mounts[mount]
        change = memory.outbox[place]
        if refused and (change.room == "passed" or change.needs & memory.lost):
            state = remember(state, mount, memory._replace(extra=True))
        return super().drop_entry(state, mount, place, refused)

    def files(self, state: State) -> Iterable[int]:
        return (inode for inode in set(state.names) if inode >= len(self.scene.directories))

    def used(self, state: State) -> int:
        return sum(2 - is_empty(state.inodes[file].version) for file in self.files(state))

    def free(self, state: State) -> int:
        reserved = sum(change.room == "reserved" for memory in state.mounts for change in memory.outbox)
        return self.scene.limit - self.used(state) - reserved

    def fits(self, before: State, after: State) -> bool:
        """What needs no room is never refused."""
        return self.used(after) - self.used(before) <= max(0, self.free(before))

    def broken(self, state: State) -> str:
        if self.used(state) > self.scene.limit:
            return "the limit is passed"
        if all(is_empty(state.inodes[file].version) for file in self.files(state)):
            is_coming = any(change.text.startswith("write") for memory in state.mounts for change in memory.outbox)
            if not is_coming and not any(memory.extra for memory in state.mounts):
                return "the original and its copy are lost, and nothing was late"
        return super().broken(state)
