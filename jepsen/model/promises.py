"""The promises of all scenes. Each function returns the promise that is broken, or nothing."""

from state import LOCK, MOUNTS, NOBODY, NOTHING, Change, Rules, Scene, State, is_empty, maker
from tree import cut_off


def broken(rules: Rules, scene: Scene, state: State) -> str:
    """What must be true in every state."""
    for mount, memory in enumerate(state.mounts):
        who = MOUNTS[mount]
        for change in memory.outbox:
            for inode in map(scene.inode, change.changes):
                version, holder = state.inodes[inode]
                waits = holder == mount and rules.others_wait
                if version >= 0 and not waits and inode not in memory.lost:
                    return f"an open by another mount misses '{change.text}' of {who}"
        if memory.live and any(file != LOCK and state.inodes[file].version < 0 for file in memory.uses):
            return f"{who} has a file open that is gone"
    if sum(memory.near and LOCK in memory.uses for memory in state.mounts) > 1:
        return "two programs hold the same exclusive lock"
    if scene.keeps != NOTHING:
        file = state.names[scene.keeps]
        if file == NOTHING or is_empty(state.inodes[file].version):
            return f"after a crash '{scene.names[scene.keeps]}' is missing or empty"
    if len(scene.directories) > 1 and (name := cut_off(scene, state.names)):
        return f"'{name}' is cut off from the root"
    return ""


def covers(scene: Scene, state: State, mount: int, change: Change) -> str:
    """A deferred change takes effect over something that its program could not know."""
    if change.done:
        return "it takes effect twice"
    if change.blind:
        return "it covers a change that its mount has not seen"
    for part, over in change.over:
        version = state.inodes[part].version
        if version == over:
            continue
        by_other = maker(version) not in (NOBODY, mount)
        if scene.is_attributes(part) and part not in change.changes:
            if not by_other:
                return "it takes effect without the chmod before it"
        elif by_other:
            return f"it covers what {MOUNTS[maker(version)]} has changed since"
    for other, memory in enumerate(state.mounts):
        if other != mount and LOCK in memory.uses and memory.live:
            return f"{MOUNTS[other]} has locked the file"
    return ""


def refuses_wrongly(rules: Rules, scene: Scene, state: State, mount: int, change: Change) -> str:
    """A deferred change is refused without a reason."""
    memory = state.mounts[mount]
    if change.done:
        return "" if rules.doubt_is_told else "it is reported as lost, but has taken effect"
    if memory.refused or scene.full or change.blind:
        return ""
    if not change.needs & memory.lost:
        return f"{MOUNTS[mount]} has held everything that it names"
    for inode in change.needs:
        version, holder = state.inodes[inode]
        if version < 0 or holder not in (NOBODY, mount):
            return ""
    for part, over in change.over:
        if rules.attributes == "shared" and scene.is_attributes(part) and part not in change.changes:
            continue  # This variant checks attributes that the change does not build on.
        version = state.inodes[part].version
        if version != over and maker(version) != mount:
            return ""
    return "nobody else has held what it names, or changed what it builds on"


def replaces_unsaved(state: State, mount: int, change: Change) -> str:
    """A file takes the place of another one before its content is stored."""
    if change.text.startswith("rename") and state.names[change.names[1][0]] != NOTHING:
        file = change.names[1][1]
        for other, memory in enumerate(state.mounts):
            for late in memory.outbox:
                if other != mount and file in late.changes and file not in memory.lost:
                    return f"the moved file lacks '{late.text}' of {MOUNTS[other]}"
    return ""
