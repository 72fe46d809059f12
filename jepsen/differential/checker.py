"""Decides whether the results of a round are allowed. It does no I/O."""

from collections.abc import Sequence

from .calls import ENDINGS, LOSSES, WRITES, Error, Event, Fault
from .outages import is_synchronous, reports_outage, without_passing_errors

MAPPED_WRITES = {"store", "increment"}
# During these, a mount is not in contact with the cluster.
SILENCES = ("crash", "freeze", "partition", "kill-mount")


def reports_crash(
    event: Event, events: Sequence[Event], faults: Sequence[Fault], history: Sequence[Event]
) -> bool:
    """Whether the result is an error that a crash of the program's own mount explains."""
    host = event.actor.host

    def crashed_since(moment: float) -> bool:
        crashes = (it for it in faults if it.kind == "crash" and it.target == host)
        return any(it.began <= event.ended and moment <= it.ended for it in crashes)

    was_running = crashed_since(event.began)
    if event.got in LOSSES:
        # Such an open is repeated after a crash, so its error reports a loss.
        only_opens = event.call.name == "open" and event.call.arguments[2] == "RDONLY"
        return was_running and not only_opens
    if event.got == Error("ECONNABORTED"):
        # The kernel keeps the error of a mapping's write for the next flush.
        stores = (it for it in events if it.actor.host == host and it.call.name in MAPPED_WRITES)
        is_flush = event.call.name in ("msync", "fsync", "close", "unlock")
        is_flush |= event.call.name in WRITES and is_synchronous(event, history)
        return was_running or (is_flush and any(crashed_since(it.began) for it in stores))
    # The kernel turns an error in a later part of a write into a short count.
    if event.call.name in WRITES and isinstance(event.got, int) and isinstance(event.expected, int):
        return 0 < event.got < event.expected and was_running
    return False


def met_dead_mount(event: Event, faults: Sequence[Fault]) -> bool:
    """Whether the call ran while its own mount was dead, or used a descriptor of the dead mount."""
    kills = (it for it in faults if it.kind == "kill-mount" and it.target == event.actor.host)
    is_stale = event.got == Error("ENOTCONN") and event.call.name not in ("open", "mkdir")
    return any(it.began <= event.ended and (is_stale or event.began <= it.ended) for it in kills)


def recovered_late(since: float, faults: Sequence[Fault], revocations: Sequence[float]) -> bool:
    """Whether the leader has stopped waiting for a crashed mount since that moment.

    If it defers, other mounts then see the last committed version of what it had closed.
    """
    crashes = (it for it in faults if it.kind == "crash")
    return any(max(since, it.began) <= at <= it.ended for it in crashes for at in revocations)


def ended_out_of_contact(events: Sequence[Event], faults: Sequence[Fault]) -> Event | None:
    """The first end of a process that has left writes to a mount that was silent in this round.

    No `close` has confirmed those writes, and other hosts need not wait for such a mount.
    """
    if not events:
        return None
    first, last = min(it.began for it in events), max(it.ended for it in events)
    during = (it for it in faults if it.began <= last and first <= it.ended)
    silent = {it.target for it in during if it.kind in SILENCES}
    unconfirmed = set()
    for event in (it for it in events if it.actor.host in silent):
        name = event.call.name
        if name in WRITES | MAPPED_WRITES | {"ftruncate", "fchmod"}:
            unconfirmed.add(event.actor)
        elif name in ("close", "fsync", "msync") and event.got == event.expected:
            unconfirmed.discard(event.actor)
        elif name in ENDINGS and event.actor in unconfirmed:
            return event
    return None


def violation(
    events: Sequence[Event], faults: Sequence[Fault], history: Sequence[Event] = ()
) -> Event | None:
    """The first wrong result of a round, whose events are in the order of the local run.

    Once a writer has been told of a crash, or an outage has left the outcome of its call open, the
    content of the files is unknown. An error that only a reader got excuses nothing. `history` has
    the rounds of the episode, in which the descriptors were opened.
    """
    history, unconfirmed = history or events, ended_out_of_contact(events, faults)
    for event in without_passing_errors(events, faults):
        if event is unconfirmed:
            break
        if event.got != event.expected:
            if not (
                reports_crash(event, events, faults, history)
                or met_dead_mount(event, faults)
                or reports_outage(event, history, faults)
            ):
                return event
            if not event.actor.is_reader:
                break
    return None
