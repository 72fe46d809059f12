"""Decides whether the results of a round are allowed. It does no I/O."""

from collections.abc import Sequence

from .calls import Error, Event, Fault

WRITES = {"write", "pwrite", "rwf_append", "sendfile_to", "copy_file_range"}
MAPPED_WRITES = {"store", "increment"}
# EFAULT stands for SIGBUS.
LOSSES = {Error("EIO"), Error("EFAULT")}


def reports_crash(event: Event, events: Sequence[Event], faults: Sequence[Fault]) -> bool:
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


def violation(events: Sequence[Event], faults: Sequence[Fault]) -> Event | None:
    """The first wrong result of a round, whose events are in the order of the local run.

    Once a writer has been told of a crash, the content of the files is unknown. An error that only
    a reader got excuses nothing.
    """
    for event in events:
        if event.got != event.expected:
            if not (reports_crash(event, events, faults) or met_dead_mount(event, faults)):
                return event
            if not event.actor.is_reader:
                break
    return None
