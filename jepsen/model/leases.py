"""Read leases: mounts open a file without asking the leader, and the leader hides changes until they have stopped.

Mount A reads. A writer changes the file, takes its delegation or removes it, and a witness asks the leader. A's contact
and the leader fail without limit. Time is not counted: a lease expires only after the mount has stopped trusting it.
"""

from collections.abc import Iterator
from typing import NamedTuple

from state import Rules


class Writes(NamedTuple):
    versions: int  # How many the writer makes.


class Site(NamedTuple):
    # The records.
    version: int = 0
    is_delegated: bool = False
    has_name: bool = True
    exists: bool = True
    # The leader's memory.
    is_leased: bool = False
    is_recalled: bool = False
    is_registered: bool = False
    is_awaited: bool = False  # A new leader has not heard from A.
    former: int | None = None  # The version that a deposed leader, which A still talks to, would respond with.
    # The two directions of A's stream. A number is a response with that version and a lease.
    to_mount: tuple[int | str, ...] = ()
    to_leader: tuple[str, ...] = ()
    # Mount A.
    is_connected: bool = True
    is_trusted: bool = True  # Its session lease is valid.
    cached: int | None = None
    is_open: bool = False
    # Only for checks: the latest version that was acknowledged or shown to anybody.
    visible: int = 0


class Turn(NamedTuple):
    text: str
    state: Site
    broken: str = ""


class Leases:
    """All steps of one file."""

    def __init__(self, rules: Rules, writes: Writes) -> None:
        self.rules, self.writes = rules, writes

    def start(self) -> Site:
        return Site()

    def steps(self, site: Site) -> Iterator[Turn]:
        yield from self.read(site)
        yield from self.deliver(site)
        yield from self.write(site)
        yield from self.fail(site)

    def broken(self, site: Site) -> str:
        return "the open file is gone" if site.is_open and not site.exists else ""

    def read(self, site: Site) -> Iterator[Turn]:
        is_idle = site.is_connected and not site.to_mount and not site.to_leader
        is_free = not site.is_recalled and not (site.is_delegated and self.rules.reads_wait)
        if is_idle and is_free and site.has_name and site.cached is None:
            yield Turn("the leader grants A a lease", site._replace(is_leased=True, to_mount=(site.version,)))
        if site.cached is not None and site.is_trusted and not site.is_open:
            broken = "the open misses a change" if site.cached < site.visible else ""
            yield Turn("A opens the file under its lease", site._replace(is_open=True), broken)
        if site.former is not None and (site.is_trusted or not self.rules.quorum_after_lease):
            broken = "the read misses a change" if site.former < site.visible else ""
            yield Turn("the deposed leader responds to A without a quorum", site._replace(former=None), broken)
        if site.is_open:
            to_leader = tuple(message for message in site.to_leader if message != "open")
            yield Turn("A closes the file", site._replace(is_open=False, is_registered=False, to_leader=to_leader))

    def deliver(self, site: Site) -> Iterator[Turn]:
        match site.to_mount:
            case (int(version), *rest):
                yield Turn("A gets the lease", site._replace(cached=version, to_mount=tuple(rest)))
            case ("recall", *rest):
                report = ("open",) if site.is_open and self.rules.return_reports_opens else ()
                after = site._replace(cached=None, to_mount=tuple(rest), to_leader=(*site.to_leader, *report, "return"))
                yield Turn("A gets the recall", after)
        match site.to_leader:
            case ("open", *later):
                yield Turn("the leader registers A's open", site._replace(is_registered=True, to_leader=tuple(later)))
            case ("return", *later):
                yield Turn("the lease is back", site._replace(is_recalled=False, to_leader=tuple(later)))

    def recall(self, site: Site) -> Site:
        if not site.is_leased:
            return site
        to_mount = (*site.to_mount, "recall") if site.is_connected else ()
        return site._replace(is_leased=False, is_recalled=True, to_mount=to_mount)

    def write(self, site: Site) -> Iterator[Turn]:
        may_change = not (site.is_awaited and site.is_trusted and self.rules.leader_outwaits_leases)
        is_clear = may_change and not (site.is_recalled and site.is_trusted)
        if may_change and site.has_name and not site.is_delegated:
            if site.version < self.writes.versions:
                yield Turn("a write commits", self.recall(site._replace(version=site.version + 1)))
            delegated = site._replace(is_delegated=True)
            yield Turn("the writer is granted the file", self.recall(delegated) if self.rules.hold_recalls else delegated)
            yield Turn("the file loses its name", self.recall(site._replace(has_name=False)))
        if site.is_delegated and is_clear and site.version < self.writes.versions:
            yield Turn("the holder acknowledges a close", site._replace(version=site.version + 1, visible=site.version + 1))
        if site.is_delegated and may_change:
            yield Turn("the holder commits and yields", self.recall(site._replace(is_delegated=False)))
        if site.visible < site.version:
            if is_clear or not self.rules.reply_waits:
                yield Turn("the write is acknowledged", site._replace(visible=site.version))
            if is_clear or not self.rules.witness_waits:
                yield Turn("a witness reads the file", site._replace(visible=site.version))
        is_kept = site.is_recalled and (site.is_trusted or self.rules.expired_lease_is_open)
        if site.exists and not (site.has_name or site.is_registered or site.is_awaited or is_kept):
            yield Turn("the leader deletes the orphan", site._replace(exists=False))

    def fail(self, site: Site) -> Iterator[Turn]:
        lost = site._replace(is_connected=False, to_mount=(), to_leader=())
        if site.is_trusted:
            yield Turn("A's session lease expires", site._replace(is_trusted=False))
        elif site.is_connected and not (site.to_mount and self.rules.pong_follows_recall):
            yield Turn("a pong renews A's session lease", site._replace(is_trusted=True))
        if site.is_connected:
            yield Turn("A's stream breaks unnoticed", lost)
        else:
            resumed = site._replace(is_connected=True, is_trusted=False, is_awaited=False, is_registered=site.is_open)
            cached = None if self.rules.return_drops else site.cached
            yield Turn("A resumes", resumed._replace(is_leased=False, is_recalled=False, cached=cached, former=None))
        forgetful = lost._replace(is_leased=False, is_recalled=False, is_registered=False, is_awaited=True)
        # A read of a delegated file waits for the holder, and then needs a quorum.
        former = site.version if site.is_connected and not site.is_delegated else site.former
        yield Turn("a new leader begins", forgetful._replace(former=former))
