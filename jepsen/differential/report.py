"""Describes a wrong result and what led to it."""

from collections.abc import Sequence

from .calls import Error, Event, Fault, Value


def show(value: Value) -> str:
    if isinstance(value, bytes):
        return f"{len(value)} bytes"
    if isinstance(value, Error):
        return "SIGBUS" if value.name == "EFAULT" else value.name
    return "ok" if value is None else str(value)


def difference(event: Event) -> str:
    got, expected = event.got, event.expected
    text = f"{event.actor} {event.call} gave {show(got)}, and locally {show(expected)}"
    if isinstance(got, bytes) and isinstance(expected, bytes):
        wrong = [at for at, (one, other) in enumerate(zip(got, expected)) if one != other]
        if wrong:
            text += f"\n  bytes {wrong[0]} to {wrong[-1]} of the result differ, beginning with"
            for side, data in (("mount", got), ("local", expected)):
                excerpt = data[wrong[0] : wrong[0] + 48].replace(b"\0", b".")
                text += f"\n    {side}: {excerpt.decode('ascii', 'backslashreplace')}"
    return text


def timeline(events: Sequence[Event], faults: Sequence[Fault], zero: float) -> list[str]:
    """The calls and the faults during them, with their times in seconds from `zero`."""
    first, last = min(it.began for it in events), max(it.ended for it in events)
    rows = [
        (it.began, it.ended, f"*** {it.kind} of {it.target}")
        for it in faults
        if it.ended >= first and it.began <= last
    ]
    for it in events:
        mark = "" if it.got == it.expected else "   <-- differs"
        rows.append((it.began, it.ended, f"{it.actor} {it.call} = {show(it.got)}{mark}"))
    return [f"{began - zero:10.4f} {ended - zero:9.4f}  {it}" for began, ended, it in sorted(rows)]
