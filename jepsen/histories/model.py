"""What an operator may expect after the commands so far. It does no I/O."""

import re
from copy import deepcopy
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from .facts import UNREADABLE, Observation, Outcome, Tree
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
    # Its replica bucket is filled so slowly that it keeps a backlog.
    slow: bool = False
    # Its replica bucket gets only what the site reads.
    on_demand: bool = False
    # The kind of its replica bucket, `file` or `s3`. None if it shares its source's.
    replica: str | None = None
    # It was set up behind another mirror.
    chained: bool = False
    # The names and versions that it has called complete.
    complete: set[tuple[str, str]] = field(default_factory=set)

    def revoke(self, tokens: set[str]) -> None:
        self.revoked |= tokens
        self.tokens = [it for it in self.tokens if it not in tokens]


@dataclass
class Region:
    """What remains of a site when its nodes are lost."""

    # The number of nodes, or 0 if it never had any.
    size: int = 0
    # The bucket that its cluster used last.
    bucket: str | None = None
    # The other volumes that its nodes are set up to mirror, each with its source.
    sources: dict[str, str] = field(default_factory=dict)


@dataclass
class Site:
    up: bool = False
    disk: Disk = field(default_factory=Disk)
    saved: Disk | None = None
    # Where the backup was when the disk was saved.
    saved_backup: str | None = None
    # The saved disk is from a cluster of two nodes, so it needs `raft recover`.
    saved_as_member: bool = False
    # Each node's disk was saved at another moment, so one of them may have to be replaced.
    saved_staggered: bool = False
    # It was succeeded while neither its bucket nor a fence store could record that.
    uninformed: bool = False
    region: Region = field(default_factory=Region)
    # One of its three nodes is stopped.
    degraded: bool = False
    has_node_image: bool = False
    # Since this time at the latest, it has not served the volume.
    silent_since: float | None = None

    @property
    def exists(self) -> bool:
        return self.disk.role not in (Role.EMPTY, Role.DESTROYED)

    @property
    def serves(self) -> bool:
        return self.up and self.exists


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
    # Mirrors can keep a backup, and copy on demand.
    has_replica_uses: bool = True
    # The number of the next step, which makes versions and the names of buckets and tokens unique.
    number: int = 1
    sites: dict[str, Site] = field(default_factory=lambda: {name: Site() for name in SITES})
    # The site whose disk has the volume's current state.
    owner: str | None = None
    last_owner: str | None = None
    takeovers: int = 0
    has_backup: bool = True
    bucket: str = FIRST_BUCKET
    backup: Backup = field(default_factory=Backup)
    fenced: bool = False
    # `fence`, or the name of the bucket that is unavailable.
    outage: str | None = None
    # The site whose replica bucket is down, full or denied.
    broken_replica: str | None = None
    # Mirrors get credentials for the first bucket that cannot write.
    read_only: bool = False
    # The only site that is left after a disaster, with its bucket.
    survivor: str | None = None
    destroyed: bool = False
    # Every state that the files have had, and those that they may have now.
    trees: list[Tree] = field(default_factory=lambda: [{}])
    allowed: list[Tree] = field(default_factory=lambda: [{}])
    drills: dict[str, list[Tree]] = field(default_factory=dict)
    # The replica buckets that have a mirror's backup, each with the files when it was turned on.
    kept: dict[str, Tree] = field(default_factory=dict)
    # The volumes that mirrors have formatted, each with the sites that write and mirror it.
    mutual: dict[str, tuple[str, str]] = field(default_factory=dict)
    # The mounts that outlive the steps, each with the sites that it names.
    clients: dict[str, tuple[str, ...]] = field(default_factory=dict)
    # Each name and version that a step has tried to write.
    written: set[tuple[str, str]] = field(default_factory=set)
    # Those whose objects may be deleted, because they were replaced in a volume without a backup.
    released: set[tuple[str, str]] = field(default_factory=set)
    # Since this time at the latest, the owner has had the files `trees[-1]`.
    unchanged_since: float | None = None
    # A source's disks were rolled back, so a position may stand for two different commits.
    forked: bool = False

    @property
    def running_owner(self) -> str | None:
        return self.owner if self.owner and self.sites[self.owner].up else None

    @property
    def bucket_is_down(self) -> bool:
        return self.outage not in (None, "fence")

    @property
    def backup_bucket(self) -> str:
        return self.backup.bucket or self.bucket

    @property
    def has_faults(self) -> bool:
        """Whether a store or a node that exists is down."""
        down = (it.degraded or not it.up for it in self.sites.values() if it.exists)
        return bool(self.outage or self.broken_replica) or any(down)

    @property
    def has_lost_objects(self) -> bool:
        return any(self.released.intersection(it.items()) for it in self.allowed)

    def middle_of(self, name: str) -> str | None:
        """The site behind which a mirror was set up, unless that owns the volume by now."""
        disk = self.sites[name].disk
        is_behind = disk.role is Role.MIRROR and disk.chained and disk.mirror_of != self.owner
        return disk.mirror_of if is_behind else None

    def relay_for(self, name: str) -> str | None:
        """A mirror with a replica bucket, behind which this site could be set up."""
        relays = (
            other
            for other, site in self.sites.items()
            if other != name and site.serves and site.disk.role is Role.MIRROR and site.disk.replica
            if site.disk.mirror_of == self.owner and site.disk.shown == len(self.trees) - 1
            if not site.disk.on_demand
        )
        return next(relays, None)

    def is_isolated(self, name: str) -> bool:
        others = (site.serves for other, site in self.sites.items() if other != name)
        return not (self.sites[name].up and any(others))

    def named_by(self, client: str) -> tuple[str, ...]:
        """The sites that a mount would name if it started now."""
        return tuple(
            name
            for name, site in self.sites.items()
            if client in (name, "all") and site.exists and site.disk.role is not Role.DRILL
        )

    def excuse(self, seen: Observation) -> Observation:
        """Counts a file as read if nothing had to keep the objects of an older disk's version."""

        def excused(tree: Tree | None) -> Tree | None:
            for known in (*self.allowed, *reversed(self.trees)):
                if tree and tree.keys() == known.keys():
                    differing = {it for it in known.items() if it not in tree.items()}
                    if differing <= self.released and all(
                        tree[name] == UNREADABLE for name, _ in differing
                    ):
                        return known
            return tree

        return replace(
            seen,
            visits={name: replace(it, tree=excused(it.tree)) for name, it in seen.visits.items()},
            clients={name: replace(it, tree=excused(it.tree)) for name, it in seen.clients.items()},
        )

    def trees_at(self, moment: str) -> list[Tree]:
        if moment == "latest":
            return [*self.allowed, self.trees[self.backup.disk.shown]]
        return [self.backup.marks[moment.lstrip("@")]]

    def apply(self, step: Step, outcome: Outcome) -> None:
        """Records a step. A command that is rejected must leave the volume as it was."""
        if step.kind in ("write", "remove"):
            self._change_file(step, outcome)
        elif step.kind in ("attach", "detach"):
            self._change_client(step, outcome)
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
            self._accept_old_disk()
        if self.owner and self.owner in seen.visits:
            visit = seen.visits[self.owner]
            self.fenced = visit.fenced if visit.responds else self.fenced
            if visit.tree is not None and visit.tree in self.allowed:
                self.allowed = [visit.tree]
                if visit.tree != self.trees[-1]:
                    if not self.has_backup:
                        self.released |= self.trees[-1].items() - visit.tree.items()
                    self.trees.append(visit.tree)
                    self.unchanged_since = seen.ended
        for name, visit in seen.visits.items():
            matches = [index for index, tree in enumerate(self.trees) if tree == visit.tree]
            disk = self.sites[name].disk
            if matches and self.trees[disk.shown] != visit.tree:
                disk.shown = matches[-1]
            if visit.complete and visit.tree in self.allowed:
                disk.complete |= set((visit.tree or {}).items())
            if visit.bucket and disk.role is not Role.DRILL:
                self.sites[name].region.bucket = visit.bucket
        for site in self.sites.values():
            if site.serves:
                site.silent_since = None
            elif site.silent_since is None:
                site.silent_since = seen.ended
        if self.owner and self.owner in seen.writers and seen.backed_up:
            self.backup.disk = deepcopy(self.sites[self.owner].disk)
            self.backup.current = True

    def _change_file(self, step: Step, outcome: Outcome) -> None:
        tree = {name: it for name, it in self.allowed[0].items() if name != step.subject}
        if step.kind == "write":
            tree[step.subject] = str(self.number)
            self.written.add((step.subject, str(self.number)))
        self.allowed = [tree] if outcome.ok else [*self.allowed, tree]

    def _change_client(self, step: Step, outcome: Outcome) -> None:
        if step.kind == "detach":
            del self.clients[step.subject]
        elif outcome.ok:
            self.clients[step.subject] = self.named_by(step.subject)

    def _change_volume(self, step: Step) -> None:
        match step.kind:
            case "format":
                self.sites["a"] = Site(True, Disk(Role.SOURCE, tokens=[f"token{self.number}"]))
                self.sites["a"].region.size = 3 if "three" in step.arguments else 1
                self.owner = self.last_owner = "a"
                self.fenced = step.subject == "fenced"
                self.has_backup = "no-backup" not in step.arguments
                self.read_only = "read-only" in step.arguments
            case "mark":
                self.backup.marks[step.subject] = self.allowed[0]
                self.backup.promised.add(step.subject)
            case "revoke":
                assert self.owner
                disk = self.sites[self.owner].disk
                disk.revoke({disk.tokens[-1]})
            case "move-bucket":
                self.kept.pop(self.bucket, None)
            case "move-backup":
                # Earlier moments stay in the former bucket.
                self.backup.promised.clear()
            case "outage":
                self.outage = "fence" if step.subject == "fence" else self.bucket
            case "repair":
                self.outage = self.broken_replica = None
            case "heal":
                for site in self.sites.values():
                    site.disk.slow = False

    def _change_machine(self, step: Step, outcome: Outcome) -> None:
        name, site = step.subject, self.sites[step.subject]
        site.region.size = site.region.size or (3 if "three" in step.arguments else 1)
        if step.kind in ("stop", "restart", "boot-node", "save-disk", "roll-disk-back", "clock"):
            site.degraded = False
        match step.kind:
            case "stop":
                site.up = False
            case "boot" | "recover" | "drill":
                site.up = True
            case "stop-node":
                site.degraded = True
            case "save-node":
                site.has_node_image = True
            case "mirror":
                assert self.owner
                source = self.relay_for(name) if "chained" in step.arguments else self.owner
                site.up, site.region.sources = True, {}
                site.disk = Disk(Role.MIRROR, source, tokens=[f"token{self.number}"])
                site.disk.chained = "chained" in step.arguments
                if outcome.ok and "shared" not in step.arguments:
                    site.disk.replica = "s3" if "s3" in step.arguments else "file"
                site.disk.slow = outcome.ok and "slow" in step.arguments
                site.disk.on_demand = outcome.ok and "on-demand" in step.arguments
                if "mutual" in step.arguments:
                    self.mutual[f"own{self.number}"] = (name, self.owner)
                    self.sites[self.owner].region.sources[f"own{self.number}"] = name
                    self.sites[self.owner].degraded = False
            case "throttle":
                site.disk.slow = outcome.ok
            case "keep" if outcome.ok and site.region.bucket:
                self.kept[site.region.bucket] = self.allowed[0]
            case "break-replica":
                self.broken_replica = name
            case "disaster":
                self.survivor, self.clients, self.mutual = name, {}, {}
                for other in self.sites.values():
                    other.up = other is site
            case "wipe":
                self._wipe(name)
            case "retire" if outcome.ok:
                self._wipe(name)
            case "save-disk":
                site.saved, site.saved_as_member = deepcopy(site.disk), "member" in step.arguments
                site.saved_backup = self.backup_bucket
                site.saved_staggered = "staggered" in step.arguments
            case "roll-disk-back":
                assert site.saved
                site.up, site.disk, site.has_node_image = True, deepcopy(site.saved), False
                # Its bucket has not gone back with it.
                site.disk.complete.clear()
                # The old disk may not know of the backup.
                self.kept.pop(site.region.bucket or "", None)
                self.forked |= site.disk.role is Role.SOURCE
                # An old disk has no credentials for a bucket to which the backup has moved since.
                knows_backup = self.has_backup and site.saved_backup == self.backup_bucket
                if self.owner == name and site.disk.role is Role.SOURCE and knows_backup:
                    site.disk.revoke(self.backup.disk.revoked)
                if outcome.ok and self.owner in (name, None):
                    self._accept_announced_loss(site, outcome)
                self._lose_state(name)

    def _wipe(self, name: str) -> None:
        self.sites[name] = Site(region=self.sites[name].region)
        self.clients.pop(name, None)
        self._lose_state(name)

    def _lose_state(self, name: str) -> None:
        self.mutual = {it: sites for it, sites in self.mutual.items() if name not in sites}
        for site in self.sites.values():
            site.region.sources = {it: at for it, at in site.region.sources.items() if at != name}
        if self.owner == name:
            self.owner = None
            self.allowed = self.trees_at("latest")
        if self.owner is None:
            self._accept_old_disk()

    def _accept_old_disk(self) -> None:
        """Without a backup, nothing can tell the last owner that its disk was rolled back."""
        assert self.last_owner
        disk = self.sites[self.last_owner].disk
        if not self.has_backup and disk.role is Role.SOURCE:
            self.allowed = [*self.allowed, self.trees[disk.shown]]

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
                elif (self.read_only or site.disk.chained) and not self.fenced:
                    # It cannot mark the writer's bucket, and can tell only the sites that run.
                    for other in self.sites.values():
                        other.uninformed |= other.exists and not other.up
                self._take_over(name)
                self.backup.promised.clear()
            case "rejoin":
                site.disk.role, site.disk.mirror_of = Role.MIRROR, self.owner
                site.disk.chained, site.disk.complete = False, set()
            case "recover" | "recover-in-place":
                moment = step.arguments[1]
                self.allowed = self.trees_at(moment)
                if step.kind == "recover":
                    site.disk = replace(deepcopy(self.backup.disk), slow=False)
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
                if self.destroyed:
                    self.kept.pop(self.bucket, None)

    def _accept_announced_loss(self, site: Site, outcome: Outcome) -> None:
        """No announcement excuses the loss of what the site has already shown."""
        if ANNOUNCED_LOSS.search(outcome.output):
            self.allowed = [*self.allowed, *self.trees[site.disk.shown :]]

    def _take_over(self, name: str) -> None:
        self.owner = self.last_owner = name
        self.takeovers += 1
        self.unchanged_since = None
        self.sites[name].disk.role = Role.SOURCE
        self.sites[name].disk.on_demand = False
        self.sites[name].uninformed = False
        self.backup.current = False
