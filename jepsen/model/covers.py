"""The holder of a directory changes the mode of an old file in it, while mount A caches that mode.

A's kernel checks permissions without asking, also if it reaches the file through a descriptor instead of its name.
The leader may grant the directory at any moment, so no guarantee rests on how long A has left it alone.
"""

from collections.abc import Iterator
from typing import NamedTuple

from state import Rules


class Chmods(NamedTuple):
    modes: int  # How many the holder sets.


class Cover(NamedTuple):
    committed: int = 0
    acknowledged: int = 0
    grant: str = "none"  # Then "logged", "invalidated" and "sent".
    read: int | None = None  # A response to A that the leader has read and not queued.
    is_overtaken: bool = False  # A grant was logged since that read.
    to_mount: tuple[int | str, ...] = ()
    cached: int | None = None
    is_trusted: bool = True


class Move(NamedTuple):
    text: str
    state: Cover
    broken: str = ""


class Covers:
    """All steps of one file."""

    def __init__(self, rules: Rules, chmods: Chmods) -> None:
        self.rules, self.chmods = rules, chmods

    def start(self) -> Cover:
        return Cover()

    def steps(self, now: Cover) -> Iterator[Move]:
        yield from self.read(now)
        yield from self.delegate(now)

    def broken(self, now: Cover) -> str:
        is_stale = now.is_trusted and now.cached is not None and now.cached < now.acknowledged
        return "an open goes by the old mode" if is_stale else ""

    def read(self, now: Cover) -> Iterator[Move]:
        if now.read is not None:
            is_void = now.is_overtaken and self.rules.cover_voids_responses
            to_mount = now.to_mount if is_void else (*now.to_mount, now.read)
            yield Move("the leader responds to A", now._replace(read=None, is_overtaken=False, to_mount=to_mount))
        elif now.grant == "none" and not now.to_mount:
            yield Move("the leader reads the mode for A", now._replace(read=now.committed))
        match now.to_mount:
            case (int(mode), *rest):
                yield Move("A caches the mode", now._replace(cached=mode, to_mount=tuple(rest)))
            case ("drop", *rest):
                yield Move("A drops the mode and confirms", now._replace(cached=None, to_mount=tuple(rest)))
            case _:
                yield Move("a pong renews A's session lease", now._replace(is_trusted=True))
        yield Move("A's session lease expires", now._replace(is_trusted=False))

    def delegate(self, now: Cover) -> Iterator[Move]:
        match now.grant:
            case "none":
                yield Move("the grant is logged", now._replace(grant="logged", is_overtaken=now.read is not None))
            case "logged":
                drop = ("drop",) if self.rules.cover_invalidates and now.to_mount[-1:] != ("drop",) else ()
                yield Move("the leader lists the file", now._replace(grant="invalidated", to_mount=now.to_mount + drop))
            case "invalidated" if not ("drop" in now.to_mount and now.is_trusted and self.rules.cover_waits):
                yield Move("the holder gets the listing", now._replace(grant="sent"))
            case "sent":
                if now.acknowledged < self.chmods.modes:
                    yield Move("the holder acknowledges a chmod", now._replace(acknowledged=now.acknowledged + 1))
                yield Move("the holder commits and yields", now._replace(grant="none", committed=now.acknowledged))
