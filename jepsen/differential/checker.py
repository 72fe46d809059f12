"""Decides whether the results of a round are allowed. It does no I/O."""

from collections.abc import Sequence

from .calls import Error, Event, Fault

WRITES = {"write", "pwrite", "rwf_append", "sendfile_to", "copy_file_range"}
CHANGES = WRITES | {"store", "increment", "ftruncate", "path", "mkdir", "chmod", "fchmod"}
# EFAULT stands for SIGBUS.
LOSSES = {Error("EIO"), Error("EFAULT")}


def is_change(event: Event) -> bool:
    if event.call.name == "open":
        return any(flag in str(event.call.arguments[2]) for flag in ("CREAT", "TRUNC"))
    return event.call.name in CHANGES


def reports_crash(event: Event, events: Sequence[Event], faults: Sequence[Fault]) -> bool:
    """Whether the result is an error that a crash of the program's own mount explains."""
    host = event.actor.host

    def crashed_since(moment: float) -> bool:
        crashes = (it for it in faults if it.kind == "crash" and it.target == host)
        return any(it.began <= event.ended and moment <= it.ended for it in crashes)

    changes = [it.began for it in events if it.actor.host == host and is_change(it)]
    exposed = min([event.began, *changes])
    if event.got == Error("EIO") and event.call.name == "unlock":
        # A write lock also vouches for the files that other programs have closed on its mount.
        own = (it for it in events if it.actor == event.actor and it.call.name == "lock")
        locks = [it.began for it in own if "write" in str(it.call.arguments[2])]
        return crashed_since(min([exposed, *locks]))
    if event.got in LOSSES:
        return crashed_since(exposed)
    if event.got == Error("ECONNABORTED"):
        # The kernel keeps the error of a mapping's write for the next flush.
        is_flush = event.call.name in ("msync", "fsync", "close", "unlock")
        return crashed_since(exposed if is_flush else event.began)
    # The kernel turns an error in a later part of a write into a short count.
    if event.call.name in WRITES and isinstance(event.got, int) and isinstance(event.expected, int):
        return 0 < event.got < event.expected and crashed_since(event.began)
    return False


def violation(events: Sequence[Event], faults: Sequence[Fault]) -> Event | None:
    """The first wrong result of a round, whose events are in the order of the local run.

    Once a writer has been told of a crash, the content of the files is unknown. An error that only
    a reader got excuses nothing.
    """
    for event in events:
        if event.got != event.expected:
            if not reports_crash(event, events, faults):
                return event
            if not event.actor.is_reader:
                break
    return None
