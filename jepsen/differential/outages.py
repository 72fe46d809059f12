"""Decides which errors a bucket outage explains, and how a program goes on. It does no I/O."""

from collections.abc import Sequence

from .calls import LOSSES, WRITES, Event, Fault

READS = {"read", "pread", "sendfile_from"}
# These need neither the bucket nor a flush.
INDEPENDENT = {"mkdir", "mmap", "munmap", "is_locked"}
# After an error, these can be made again with the same result.
REPEATABLE = READS | {
    *("open", "fsync", "msync", "lock", "ftruncate", "chmod", "fchmod", "fstat", "lseek"),
    *("load", "store", "copy_sparsely", "peek", "peek_size", "count_zeros"),
}


def can_go_on(event: Event) -> bool:
    """Whether later results are still known if the program ignores `close`, or repeats the call."""
    name = event.call.name
    is_exclusive = name == "open" and "EXCL" in str(event.call.arguments[2])
    return event.got in LOSSES and (name == "close" or name in REPEATABLE) and not is_exclusive


def is_synchronous(write: Event, history: Sequence[Event]) -> bool:
    """Whether the descriptor was opened with O_SYNC or O_DSYNC."""
    own = (it.call for it in history if it.actor == write.actor and it.began <= write.began)
    opens = [it for it in own if it.name == "open" and it.arguments[0] == write.call.arguments[0]]
    return bool(opens) and "SYNC" in str(opens[-1].arguments[2])


def is_cut_short(event: Event) -> bool:
    """The kernel turns an error in a later part of a read or a write into a short count."""
    got, expected = event.got, event.expected
    if event.call.name in READS and isinstance(got, bytes) and isinstance(expected, bytes):
        return 0 < len(got) < len(expected) and expected.startswith(got)
    if event.call.name in WRITES and isinstance(got, int) and isinstance(expected, int):
        return 0 < got < expected
    return False


def reports_outage(event: Event, history: Sequence[Event], faults: Sequence[Fault]) -> bool:
    """Whether the result is an error that an outage of the bucket explains.

    A request can be a little older than the outage, so half of the timeout counts as a full wait.
    One that was sent at the end of the outage has the whole timeout to fail.
    """
    name = event.call.name
    is_write = name in WRITES and name != "copy_file_range"
    # The workload never fills a mount's buffer.
    if name in INDEPENDENT or (is_write and not is_synchronous(event, history)):
        return False
    for outage in (it for it in faults if it.kind == "outage"):
        wait = outage.io_timeout / 2
        if outage.began + wait <= event.ended and event.began <= outage.ended + outage.io_timeout:
            # An older version of a growing file is short too, but it comes without a wait.
            has_waited = event.ended - event.began >= wait
            if event.got in LOSSES or (has_waited and is_cut_short(event)):
                return True
    return False


def without_passing_errors(events: Sequence[Event], faults: Sequence[Fault]) -> list[Event]:
    """Omits the errors of an outage after which the program went on. They excuse nothing."""
    return [it for it in events if not (it.went_on and reports_outage(it, events, faults))]
