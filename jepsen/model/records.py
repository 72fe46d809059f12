"""The end of mount records: an outbox on disk returns after the answers to its changes were removed."""

from collections.abc import Iterator

from protocol import Protocol
from state import MOUNTS, Change, State, Step, altered, maker, remember


class Records(Protocol):
    extra = "kept"  # The mount's record is "kept" or "removed". Without `new_id` its numbers have then "restarted".

    def steps(self, state: State) -> Iterator[Step]:
        yield from super().steps(state)
        for mount, memory in enumerate(state.mounts):
            if not memory.live and memory.extra != "removed":
                after = remember(state, mount, memory._replace(extra="removed"))
                yield Step(f"the record of {MOUNTS[mount]} is removed", after)

    def drop_entry(self, state: State, mount: int, place: int, refused: bool) -> State:
        """A change stays on disk until its mount hears the answer."""
        change = state.mounts[mount].outbox[place]
        # The second answer to a change that has taken effect excuses no refusal of later ones.
        after = super().drop_entry(state, mount, place, refused and not change.done)
        memory = after.mounts[mount]
        if memory.near:
            return after
        unheard = (*memory.unheard, altered(change, done=change.done or not refused))
        return remember(after, mount, memory._replace(unheard=unheard))

    def begin_session(self, state: State, mount: int) -> Step:
        """With a record, the mount hears the answers that it missed. Without one, it sends those changes again."""
        memory = state.mounts[mount]
        if memory.extra == "removed":
            memory = memory._replace(extra="kept" if self.rules.new_id else "restarted")
        else:
            memory = memory._replace(unheard=())
        return super().begin_session(remember(state, mount, memory), mount)

    def number(self, state: State, mount: int) -> int:
        memory = state.mounts[mount]
        if memory.extra == "restarted" and not memory.outbox:
            for version, _ in state.inodes:
                if maker(version) == mount:
                    return version
        return super().number(state, mount)

    def apply(self, state: State, mount: int, change: Change, holder: int) -> State:
        """If a version comes twice, the changes that build on the first one are blind to the second."""
        made = {(part, change.version) for part in change.changes}
        for other, memory in enumerate(state.mounts):
            if other != mount:
                outbox = tuple(altered(old, blind=True) if made & set(old.over) else old for old in memory.outbox)
                state = remember(state, other, memory._replace(outbox=outbox))
        return super().apply(state, mount, change, holder)

    def merge_versions(self, state: State) -> State:
        """Unheard changes may be sent again, so their versions count as those in the outbox do."""
        joined = tuple(memory._replace(outbox=memory.unheard + memory.outbox) for memory in state.mounts)
        after = super().merge_versions(state._replace(mounts=joined))
        mounts = tuple(
            memory._replace(unheard=memory.outbox[: len(memory.unheard)], outbox=memory.outbox[len(memory.unheard) :])
            for memory in after.mounts
        )
        return after._replace(mounts=mounts)
