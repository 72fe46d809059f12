"""Names wrong results, so that those with one cause tend to get the same name. It does no I/O."""

from collections.abc import Sequence

from .calls import ENDINGS, WRITES, Error, Event, Fault
from .outages import READS
from .report import show


def outcome(wrong: Event) -> str:
    got, expected = wrong.got, wrong.expected
    if isinstance(got, Error):
        return show(got)
    if isinstance(got, str) and isinstance(expected, str):
        is_mode = got.partition(",")[0] == expected.partition(",")[0]
        return "a wrong mode" if is_mode else "a wrong size"
    return "wrong data" if isinstance(got, bytes) else "a wrong result"


def last_ending(events: Sequence[Event]) -> str | None:
    """The last way in which a program has left its writes without a successful `close`."""
    ending, is_closed, has_written = None, False, False
    for event in (it for it in events if not it.actor.is_reader):
        name = event.call.name
        if name == "spawn":
            is_closed = has_written = False
        elif name in WRITES or name == "store":
            has_written = True
        elif name == "close":
            is_closed, has_written = True, False
            ending = "a failed close" if event.went_on else ending
        elif name == "close_blindly":
            ending = "a killed mount"
        elif name in ENDINGS and has_written and is_closed:
            ending = "a mapping that outlived its descriptor"
        elif name in ENDINGS and has_written:
            ending = "a killed program" if name == "kill" else "an exit without close"
    return ending


def symptom(wrong: Event, events: Sequence[Event], faults: Sequence[Fault]) -> str:
    """`events` is the round of the wrong result."""
    name = wrong.call.name
    kind = "read" if name in READS else "write" if name in WRITES else name
    text = f"{kind} gave {outcome(wrong)}"
    is_content = name != "copy_sparsely" and outcome(wrong) != "a wrong mode"
    ending = last_ending(events[: events.index(wrong)]) if is_content else None
    if ending:
        text += f" after {ending}"
    outages = (it for it in faults if it.kind == "outage" and it.began <= wrong.ended)
    is_near = any(wrong.began <= it.ended + it.io_timeout for it in outages)
    return f"{text} in an outage" if is_near and (ending or isinstance(wrong.got, Error)) else text
