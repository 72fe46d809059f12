"""The way of closed data through the bucket and the ordered queue, and the names that publish it.

Mount A runs a script. Mount B lists, overwrites files and fills the volume at any time. The bucket, A's contact with
the cluster and the leader fail without limit. A crash leaves `committed`, so every state is checked as a crash, too.
Versions and sessions are left to `protocol.py`.
"""

from collections.abc import Iterator
from typing import NamedTuple

from state import Rules

FILES_PER_SECOND = 2  # What the link to the bucket carries.


class Script(NamedTuple):
    calls: tuple[str, ...]  # "close", "rename", "link" or "fsync", and a path. An error ends the script.
    capacity: int = 0  # The number of files that fit, or 0 for no limit.


class Op(NamedTuple):
    verb: str  # "create", "data", "rename" or "link".
    path: str  # Files and directories are known by their original paths.

    def __str__(self) -> str:
        return f"'{self.verb} {self.path}'"


class World(NamedTuple):
    # The cluster.
    committed: frozenset[Op] = frozenset()
    delegated: frozenset[str] = frozenset()
    reserved: frozenset[str] = frozenset()
    overwritten: frozenset[str] = frozenset()  # By B.
    filled: int = 0  # The space that B's other files take.
    # Mount A.
    calls_done: int = 0
    backlog: frozenset[str] = frozenset()  # Closed files that are not uploaded.
    queue: tuple[Op, ...] = ()
    lost: frozenset[Op] = frozenset()
    reported: frozenset[Op] = frozenset()
    # Faults.
    in_contact: bool = True
    has_bucket: bool = True
    # Only for checks.
    closed: frozenset[str] = frozenset()
    synced: frozenset[str] = frozenset()
    revoked: frozenset[str] = frozenset()  # While A was partitioned.


class Move(NamedTuple):
    text: str
    state: World
    broken: str = ""


def below(world: World, path: str) -> frozenset[str]:
    """The closed files at or below a path."""
    return frozenset(file for file in world.closed if f"{file}/".startswith(f"{path}/"))


def files(ops: frozenset[Op] | tuple[Op, ...]) -> frozenset[str]:
    """The files whose data is among these operations."""
    return frozenset(op.path for op in ops if op.verb == "data")


def unflushed(world: World) -> frozenset[str]:
    return world.backlog | files(world.queue)


class Closes:
    """All steps of one script."""

    def __init__(self, rules: Rules, script: Script) -> None:
        self.rules, self.script = rules, script

    def start(self) -> World:
        return World()

    def steps(self, world: World) -> Iterator[Move]:
        if world.in_contact and world.calls_done < len(self.script.calls):
            verb, path = self.script.calls[world.calls_done].split()
            call = {"close": self.close, "fsync": self.fsync}.get(verb, self.publish)
            yield from call(world._replace(calls_done=world.calls_done + 1), Op(verb, path))
        if world.has_bucket:
            for file in sorted(world.backlog):
                after = world._replace(backlog=world.backlog - {file}, queue=(*world.queue, Op("data", file)))
                yield Move(f"A uploads {file}", after)
        if world.in_contact and world.queue:
            yield self.process(world._replace(queue=world.queue[1:]), world.queue[0])
        yield from self.recall(world)
        yield from self.interfere(world)
        yield from self.fail(world)

    # ---- Mount A. A call that has to wait, or that fails, is no step.

    def close(self, world: World, call: Op) -> Iterator[Move]:
        if not self.has_space(world):
            return
        file, create = call.path, Op("create", call.path)
        world = world._replace(closed=world.closed | {file})
        if len(world.backlog) < FILES_PER_SECOND or not self.rules.backlog_is_bounded:
            after = world._replace(
                backlog=world.backlog | {file},
                queue=(*world.queue, create),
                delegated=world.delegated | {file},
                reserved=world.reserved | {file} if self.rules.room == "reserved" else world.reserved,
            )
            yield Move(f"A: close {file}, deferred", after)
        if world.has_bucket and not world.queue:
            after = world._replace(committed=world.committed | {create, Op("data", file)})
            yield Move(f"A: close {file}, not deferred", after)

    def publish(self, world: World, call: Op) -> Iterator[Move]:
        kind = call.verb if call.path in world.closed else "ancestor"
        waits = kind != self.rules.overtakes_data and below(world, call.path) & world.backlog
        if not waits:
            yield Move(f"A: {call.verb} {call.path}", world._replace(queue=(*world.queue, call)))

    def fsync(self, world: World, call: Op) -> Iterator[Move]:
        inside = frozenset(file for file in world.closed if file.rpartition("/")[0] == call.path)
        waits = world.queue or (self.rules.fsync_flushes_files and inside & world.backlog)
        if not waits and not inside & files(world.lost):
            yield Move(f"A: fsync {call.path}", world._replace(synced=world.synced | inside))

    # ---- The cluster

    def process(self, world: World, op: Op) -> Move:
        is_admitted = self.admits(world, op)
        if op.verb == "data":
            world = world._replace(reserved=world.reserved - {op.path})
        if is_admitted:
            return Move(f"{op} commits", world._replace(committed=world.committed | {op}))
        lost = {op}
        if self.rules.rejection_cancels == "all":
            lost, world = {op, *world.queue}, world._replace(queue=())
        reported = {it for it in lost if it.verb != "data" or self.rules.lost_data_is_reported}
        return Move(f"{op} is rejected", world._replace(lost=world.lost | lost, reported=world.reported | reported))

    def admits(self, world: World, op: Op) -> bool:
        if op.verb in ("rename", "link"):
            return self.rules.rejection_cancels == "nothing" or not below(world, op.path) & files(world.lost)
        fits = op.verb == "create" or op.path in world.reserved or self.has_space(world)
        return fits and op.path not in world.overwritten

    def has_space(self, world: World) -> bool:
        taken = len(files(world.committed)) + len(world.reserved) + world.filled
        return not self.script.capacity or taken < self.script.capacity

    def recall(self, world: World) -> Iterator[Move]:
        for file in sorted(world.delegated):
            after = world._replace(delegated=world.delegated - {file})
            if file not in unflushed(world):
                yield Move(f"the delegation of {file} ends", after)
            elif not world.in_contact:
                after = after._replace(reserved=world.reserved - {file}, revoked=world.revoked | {file})
                yield Move(f"the delegation and the reservation of {file} are revoked", after)
            elif not world.has_bucket and not self.rules.keeps_unflushed:
                yield Move(f"A cannot flush {file}, and returns its delegation", after)

    # ---- Mount B and faults

    def interfere(self, world: World) -> Iterator[Move]:
        for file in sorted(unflushed(world) - world.delegated):
            yield Move(f"B overwrites {file}", world._replace(overwritten=world.overwritten | {file}))
        if self.script.capacity and self.has_space(world):
            yield Move("B writes another file", world._replace(filled=world.filled + 1))
        if world.in_contact and not world.has_bucket and world.backlog & world.delegated:
            broken = {"holder": "", "record": "it shows an old size", "flush": "it waits for the bucket"}
            yield Move("B: ls -l", world, broken[self.rules.size_comes_from])

    def fail(self, world: World) -> Iterator[Move]:
        bucket, contact = not world.has_bucket, not world.in_contact
        yield Move("the bucket is back" if bucket else "the bucket fails", world._replace(has_bucket=bucket))
        yield Move("A is back" if contact else "A is partitioned", world._replace(in_contact=contact))
        if not self.rules.reservations_are_replicated:
            yield Move("a new leader begins", world._replace(reserved=frozenset()))

    # ---- Promises

    def broken(self, world: World) -> str:
        stored = files(world.committed)
        if exposed := unflushed(world) - world.delegated - world.revoked:
            return f"B reads old content of {min(exposed)}, whose writer is in contact"
        if len(world.backlog) > FILES_PER_SECOND:
            return "the backlog takes more than a second"
        if self.script.capacity and len(stored) + world.filled > self.script.capacity:
            return "the limit is passed"
        for op in sorted(world.committed):
            if op.verb in ("rename", "link") and below(world, op.path) - stored:
                return f"after a crash {op} has published a half-written file"
        if missing := world.synced - stored:
            return f"after a crash {min(missing)} is lost in spite of the fsync"
        conflicts = world.revoked if self.script.capacity else world.revoked & world.overwritten
        for op in sorted(world.lost):
            if not below(world, op.path) & conflicts:
                return f"{op} is lost without a conflict"
            if op not in world.reported:
                return f"the loss of {op} is not reported"
        return ""
