"""What an operator may expect after the commands so far. It does no I/O."""

import re
from copy import deepcopy
from dataclasses import dataclass, field
from enum import Enum, auto

from .facts import Observation, Outcome, Tree
from .steps import SITES, Step

COUNTED_LOSS = r"[1-9][0-9,]* commits? that the backup has"
ANNOUNCED_LOSS = re.compile(rf"^lost: (?!nothing)|{COUNTED_LOSS}", re.MULTILINE)
FIRST_BUCKET = "bucket1"


class Role(Enum):
    EMPTY = auto()
    # It has written the volume and has not handed it over, but it may be behind or succeeded.
    SOURCE = auto()
    HANDED_OVER = auto()
    MIRROR = auto()
    DRILL = auto()
    DESTROYED = auto()


@dataclass
class Disk:
    """The state of a site that goes back in time with its disk."""

    role: Role = Role.EMPTY
    mirror_of: str | None = None
    # The index in `Model.trees` of the files that the site showed last.
    shown: int = 0
    tokens: list[str] = field(default_factory=list)
    revoked: set[str] = field(default_factory=set)

    def revoke(self, tokens: set[str]) -> None:
        self.revoked |= tokens
        self.tokens = [it for it in self.tokens if it not in tokens]


@dataclass
class Site:
    up: bool = False
    disk: Disk = field(default_factory=Disk)
    saved: Disk | None = None
    # Where the backup was when the disk was saved.
    saved_backup: str | None = None
    # The saved disk is from a cluster of two nodes, so it needs `raft recover`.
    saved_as_member: bool = False
    # It was succeeded while neither its bucket nor a fence store could record that.
    uninformed: bool = False

    @property
    def serves(self) -> bool:
        return self.up and self.disk.role not in (Role.EMPTY, Role.DESTROYED)


@dataclass
class Backup:
    # None if the backup is in the volume's bucket.
    bucket: str | None = None
    marks: dict[str, Tree] = field(default_factory=dict)
    # The marks that it must still offer.
    promised: set[str] = field(default_factory=set)
    # The last owner's state that is known to have reached it.
    disk: Disk = field(default_factory=Disk)
    # False from a takeover until the new owner has written a backup.
    current: bool = False


@dataclass
class Model:
    can_recover_in_place: bool = True
    can_mirror_mutually: bool = True
    # The number of the next step, which makes versions and the names of buckets and tokens unique.
    number: int = 1
    sites: dict[str, Site] = field(default_factory=lambda: {name: Site() for name in SITES})
    # The site whose disk has the volume's current state.
    owner: str | None = None
    bucket: str = FIRST_BUCKET
    backup: Backup = field(default_factory=Backup)
    fenced: bool = False
    # `fence`, or the name of the bucket that is unavailable.
    outage: str | None = None
    destroyed: bool = False
    # Every state that the files have had, and those that they may have now.
    trees: list[Tree] = field(default_factory=lambda: [{}])
    allowed: list[Tree] = field(default_factory=lambda: [{}])
    drills: dict[str, list[Tree]] = field(default_factory=dict)
    # The volumes that mirrors have formatted, each with the sites that write and mirror it.
    mutual: dict[str, tuple[str, str]] = field(default_factory=dict)

    @property
    def running_owner(self) -> str | None:
        return self.owner if self.owner and self.sites[self.owner].up else None

    @property
    def bucket_is_down(self) -> bool:
        return self.outage not in (None, "fence")

    @property
    def backup_bucket(self) -> str:
        return self.backup.bucket or self.bucket

    def trees_at(self, moment: str) -> list[Tree]:
        if moment == "latest":
            return [*self.allowed, self.trees[self.backup.disk.shown]]
        return [self.backup.marks[moment.lstrip("@")]]

    def apply(self, step: Step, outcome: Outcome) -> None:
        """Records a step. A command that is rejected must leave the volume as it was."""
        if step.kind in ("write", "remove"):
            self._change_file(step, outcome)
        elif step.arguments and step.subject in SITES:
            self._change_machine(step, outcome)
            if outcome.ok:
                self._change_role(step, outcome)
        elif outcome.ok:
            self._change_volume(step)
        self.number += 1

    def learn(self, seen: Observation) -> None:
        """Narrows the expectations to an observation that the checker has accepted."""
        # Nothing retains objects for a drill copy, so only its first visit must find them.
        self.drills.clear()
        informed = [name for name in seen.writers if not self.sites[name].uninformed]
        if self.owner is None and informed and seen.backed_up:
            self._take_over(informed[0])
        elif self.owner is None and not informed:
            # A loss that was announced has not happened, so a recovery must still avoid it.
            self.allowed = [self.trees[-1], self.trees[self.backup.disk.shown]]
        if self.owner and self.owner in seen.visits:
            visit = seen.visits[self.owner]
            self.fenced = visit.fenced
            if visit.tree is not None and visit.tree in self.allowed:
                self.allowed = [visit.tree]
                if visit.tree != self.trees[-1]:
                    self.trees.append(visit.tree)
        for name, visit in seen.visits.items():
            matches = [index for index, tree in enumerate(self.trees) if tree == visit.tree]
            disk = self.sites[name].disk
            if matches and self.trees[disk.shown] != visit.tree:
                disk.shown = matches[-1]
        if self.owner and self.owner in seen.writers and seen.backed_up:
            self.backup.disk = deepcopy(self.sites[self.owner].disk)
            self.backup.current = True

    def _change_file(self, step: Step, outcome: Outcome) -> None:
        tree = {name: it for name, it in self.allowed[0].items() if name != step.subject}
        if step.kind == "write":
            tree[step.subject] = str(self.number)
        self.allowed = [tree] if outcome.ok else [*self.allowed, tree]

    def _change_volume(self, step: Step) -> None:
        match step.kind:
            case "format":
                self.sites["a"] = Site(True, Disk(Role.SOURCE, tokens=[f"token{self.number}"]))
                self.owner, self.fenced = "a", step.subject == "fenced"
            case "mark":
                self.backup.marks[step.subject] = self.allowed[0]
                self.backup.promised.add(step.subject)
            case "revoke":
                assert self.owner
                disk = self.sites[self.owner].disk
                disk.revoke({disk.tokens[-1]})
            case "move-backup":
                # Earlier moments stay in the former bucket.
                self.backup.promised.clear()
            case "outage":
                self.outage = "fence" if step.subject == "fence" else self.bucket
            case "repair":
                self.outage = None

    def _change_machine(self, step: Step, outcome: Outcome) -> None:
        name, site = step.subject, self.sites[step.subject]
        match step.kind:
            case "stop":
                site.up = False
            case "boot" | "recover" | "drill":
                site.up = True
            case "mirror":
                site.up, site.disk = (
                    True,
                    Disk(Role.MIRROR, self.owner, tokens=[f"token{self.number}"]),
                )
                if "mutual" in step.arguments:
                    assert self.owner
                    self.mutual[f"own{self.number}"] = (name, self.owner)
            case "wipe":
                self.sites[name] = Site()
            case "save-disk":
                site.saved, site.saved_as_member = deepcopy(site.disk), "member" in step.arguments
                site.saved_backup = self.backup_bucket
            case "roll-disk-back":
                assert site.saved
                site.up, site.disk = True, deepcopy(site.saved)
                # An old disk has no credentials for a bucket to which the backup has moved since.
                knows_backup = site.saved_backup == self.backup_bucket
                if self.owner == name and site.disk.role is Role.SOURCE and knows_backup:
                    site.disk.revoke(self.backup.disk.revoked)
                if outcome.ok and self.owner in (name, None):
                    self._accept_announced_loss(site, outcome)
        if step.kind in ("wipe", "roll-disk-back"):
            self.mutual = {it: sites for it, sites in self.mutual.items() if name not in sites}
        if step.kind in ("wipe", "roll-disk-back") and self.owner == name:
            self.owner = None
            self.allowed = self.trees_at("latest")

    def _change_role(self, step: Step, outcome: Outcome) -> None:
        name, site = step.subject, self.sites[step.subject]
        match step.kind:
            case "promote":
                if self.owner:
                    self.sites[self.owner].disk.role = Role.HANDED_OVER
                self._take_over(name)
                # The backup continues in the new source's bucket.
                self.backup.promised.clear()
            case "force":
                self._accept_announced_loss(site, outcome)
                if self.bucket_is_down and not self.fenced:
                    for other in self.sites.values():
                        other.uninformed = other.disk.role is not Role.EMPTY
                self._take_over(name)
                self.backup.promised.clear()
            case "rejoin":
                site.disk.role, site.disk.mirror_of = Role.MIRROR, self.owner
            case "recover" | "recover-in-place":
                moment = step.arguments[1]
                self.allowed = self.trees_at(moment)
                if step.kind == "recover":
                    site.disk = deepcopy(self.backup.disk)
                else:
                    site.disk.revoke(self.backup.disk.revoked)
                if moment != "latest":
                    order = list(self.backup.marks)
                    self.backup.promised &= set(order[: order.index(moment.lstrip("@"))])
                self._take_over(name)
            case "drill":
                site.disk.role = Role.DRILL
                self.drills[name] = self.trees_at(step.arguments[1])
            case "destroy":
                site.disk.role, site.saved = Role.DESTROYED, None
                self.destroyed = name == self.owner

    def _accept_announced_loss(self, site: Site, outcome: Outcome) -> None:
        """No announcement excuses the loss of what the site has already shown."""
        if ANNOUNCED_LOSS.search(outcome.output):
            self.allowed = [*self.allowed, *self.trees[site.disk.shown :]]

    def _take_over(self, name: str) -> None:
        self.owner = name
        self.sites[name].disk.role = Role.SOURCE
        self.sites[name].uninformed = False
        self.backup.current = False
