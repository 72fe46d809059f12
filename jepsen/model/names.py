"""Mount A denies a name under the read lease of its directory, while its own commands create and remove that name.

Mount B creates the name too, and a witness asks the leader. Replies are queued in any order. A stays in contact, because
`leases.py` covers the expiry of a lease, but its worker may be replaced by one that does not know its commands.
"""

from collections.abc import Iterator
from typing import NamedTuple

from state import Rules


class Edits(NamedTuple):
    commands: int  # How many the two mounts send.


class Command(NamedTuple):
    number: int
    creates: bool
    position: int | None = None  # It has been applied there.
    keeps: bool = True  # The leader does not recall A's lease for it.
    is_known: bool = True  # A's worker waits for its reply.


class Name(NamedTuple):
    history: tuple[bool, ...] = (False,)  # Whether the name exists, at each position.
    visible: int = 0  # The latest position that was shown to anybody.
    sent: int = 0
    commands: tuple[Command, ...] = ()  # Those whose reply is not queued yet.
    is_leased: bool = False
    is_recalled: bool = False
    to_mount: tuple[Command | int | str, ...] = ()  # A number is a lease with the name missing at that position.
    leased_at: int | None = None
    denies: bool = False


class Step(NamedTuple):
    text: str
    state: Name
    broken: str = ""


class Names:
    """All steps of one name."""

    def __init__(self, rules: Rules, edits: Edits) -> None:
        self.rules, self.edits = rules, edits

    def start(self) -> Name:
        return Name()

    def steps(self, now: Name) -> Iterator[Step]:
        yield from self.send(now)
        yield from self.lead(now)
        yield from self.deliver(now)

    def broken(self, now: Name) -> str:
        return "A denies a name that exists" if now.denies and all(now.history[now.visible :]) else ""

    def send(self, now: Name) -> Iterator[Step]:
        if now.sent < self.edits.commands:
            counted = now._replace(sent=now.sent + 1)
            denies = now.denies and not self.rules.edits_before_sending
            for creates, verb in ((True, "create"), (False, "removal")):
                commands = (*now.commands, Command(now.sent, creates))
                yield Step(f"A sends a {verb}", counted._replace(commands=commands, denies=denies))
            yield Step("B's create commits", self.recall(counted._replace(history=(*now.history, True))))
        keeps = not self.rules.keeping_ends_with_stream
        orphaned = tuple(it._replace(is_known=False, keeps=keeps) for it in now.commands if it.position is None)
        yield Step("a new worker resumes A's session", Name(now.history, now.visible, now.sent, orphaned))

    def recall(self, now: Name) -> Name:
        return now._replace(is_leased=False, is_recalled=True, to_mount=(*now.to_mount, "recall")) if now.is_leased else now

    def lead(self, now: Name) -> Iterator[Step]:
        last = len(now.history) - 1
        if not now.is_recalled:
            yield Step("a witness looks the name up", now._replace(visible=last))
            if not now.history[last] and last not in now.to_mount:
                yield Step("the leader grants A a lease", now._replace(is_leased=True, to_mount=(*now.to_mount, last)))
        for command in now.commands:
            others = tuple(it for it in now.commands if it != command)
            if command.position is None:
                applied = tuple(sorted((*others, command._replace(position=last + 1))))
                after = now._replace(history=(*now.history, command.creates), commands=applied)
                yield Step(f"A's command {command.number} commits", after if command.keeps else self.recall(after))
            elif command.is_known:
                yield Step(f"reply {command.number} is queued", now._replace(commands=others, to_mount=(*now.to_mount, command)))

    def deliver(self, now: Name) -> Iterator[Step]:
        if not now.to_mount:
            return
        message, after = now.to_mount[0], now._replace(to_mount=now.to_mount[1:])
        is_pending = any(isinstance(it, Command) and it.is_known for it in (*after.commands, *after.to_mount))
        may_deny = not (is_pending and self.rules.pending_commands_count)
        if isinstance(message, Command):
            at = message.position or 0
            if now.leased_at is not None and (now.leased_at <= at or not self.rules.replies_are_compared):
                after = after._replace(leased_at=at, denies=may_deny and not message.creates)
            yield Step(f"A gets reply {message.number}", after)
        elif isinstance(message, int):
            yield Step("A gets the lease", after._replace(leased_at=message, denies=may_deny))
        else:
            yield Step("A returns the lease", after._replace(leased_at=None, denies=False, is_recalled=False))
