"""The scenes that are searched, and the variants of the rules with their verdicts."""

from dataclasses import replace
from typing import NamedTuple

from caches import Caches
from closes import Closes, Script
from covers import Chmods, Covers
from leases import Leases, Writes
from maps import Maps
from names import Edits, Names
from protocol import Protocol
from quota import Quota
from records import Records
from state import LOCK, ROOT, Rules, Scene


class Case(NamedTuple):
    scene: Scene
    quick: tuple[int, ...]  # The changes of each mount in a quick search.
    protocol: type[Protocol] = Protocol


WRITE = ("write x",)
SAVE = ("create t", "write t", "rename t x")
NAMES = (*SAVE, "write x", "rename x t", "link x t", "unlink x", "unlink t")
XT = ("x", "t")
FILE, LOCKED = frozenset({1}), frozenset({LOCK})

# /p/a/c/x and /q/b/d. The moves of a into d and of b into c name no common inode.
TREE = Scene(
    changes=(3, 2),
    menu=(
        *("move p/a d/a", "move q/b c/b", "move d/a p/a", "move c/b q/b"),
        *("rename c/x d/x", "rename d/x c/x", "rmdir b/d"),
    ),
    names=("p", "q", "p/a", "q/b", "a/c", "b/d", "c/x", "d/a", "c/b", "d/x"),
    start=(1, 2, 3, 4, 5, 6, 7, -1, -1, -1),
    directories=("", "p", "q", "a", "b", "c", "d"),
    short=True,
)

# /a/x and /b.
PAIR = Scene(
    changes=(1, 1),
    menu=("move a b/a", "move b a/b", "rename a/x b/x", "rmdir b"),
    names=("a", "b", "a/x", "b/a", "a/b", "b/x"),
    start=(1, 2, 3, -1, -1, -1),
    directories=("", "a", "b"),
)

# There is room for the copy of x in d, or for u.
COPY = Scene(
    changes=(3, 3),
    menu=("create d/t", "write d/t", "discard x d/t", "create u", "unlink u"),
    names=("d", "x", "d/t", "u"),
    start=(1, 2, -1, -1),
    directories=("", "d"),
    limit=4,
    short=True,
)

# There is room for the new x, or for a file in d.
CROWDED = replace(COPY, menu=(*SAVE, "create d/u", "unlink d/u"), names=("d", "x", "t", "d/u"), keeps=1)

SCENES: dict[str, Case | Script | Writes | Chmods] = {
    # Two mounts write one file.
    "file": Case(Scene((4, 4), WRITE), (2, 1)),
    # The same with --writeback and --recall-wait.
    "recall-wait": Case(Scene((3, 3), WRITE, recall_wait=True), (1, 1)),
    # Three mounts write one file.
    "three": Case(Scene((2, 1, 1), WRITE), (1, 1, 0)),
    # Programs write a new file and rename it over the old one. The volume may be full.
    "save": Case(Scene((3, 3), SAVE, XT, (1, -1), keeps=0, full=True, short=True), (3, 1)),
    # All changes of names and files in one directory.
    "names": Case(Scene((3, 2), NAMES, XT, (1, -1), short=True), (2, 1)),
    # The same without short cuts.
    "names-long": Case(Scene((1, 1), NAMES, XT, (1, -1)), (1, 0)),
    # Two files with content. One takes the place of the other.
    "replace": Case(Scene((2, 1), ("rename t x", "create t", "write t"), XT, (1, 2), keeps=0), (2, 0)),
    # Two mounts write two files.
    "files": Case(Scene((3, 3), ("write x", "write t"), XT, (1, 2), short=True), (2, 2)),
    # A file that is open loses its name.
    "open": Case(Scene((1, 1), ("write x", "unlink x"), uses=FILE), (1, 0)),
    # Programs write a file only while they have locked it.
    "lock": Case(Scene((3, 3), WRITE, uses=LOCKED), (1, 1)),
    # Programs read a file through caches while it is written.
    "cached": Case(Scene((2, 1), WRITE, cached=FILE), (1, 0), Caches),
    # The same with one leader, and a write keeps its kernel from dropping the file.
    "cached-calls": Case(Scene((2, 1), WRITE, cached=FILE, calls=True, elections=False), (1, 0), Caches),
    # Names are cached while a file is saved and renamed.
    "cached-names": Case(Scene((3, 1), SAVE, XT, (1, -1), cached=frozenset({ROOT}), short=True), (1, 1), Caches),
    # Programs write a file, and store into its mapped page.
    "map": Case(Scene((2, 1), WRITE, cached=FILE), (1, 0), Maps),
    # The same under a lock, with one leader.
    "map-lock": Case(Scene((2, 1), WRITE, cached=FILE, uses=LOCKED, elections=False), (1, 0), Maps),
    # Two directories are moved into each other, or removed while a file moves in.
    "pair": Case(PAIR, (1, 0)),
    # The same through ancestors that no change names.
    "tree": Case(TREE, (1, 1)),
    # Content, mode and modification time of one file.
    "attributes": Case(Scene((2, 2), ("write x", "chmod x", "touch x")), (1, 1)),
    # A new file gets its mode before it replaces the old one.
    "save-mode": Case(Scene((4, 2), (*SAVE, "chmod t"), XT, (1, -1), keeps=0, short=True), (3, 0)),
    # A file is copied and then removed, under a quota.
    "quota-copy": Case(COPY, (3, 1), Quota),
    # Programs save and rename under a quota.
    "quota-save": Case(CROWDED, (3, 1), Quota),
    # Mounts write one file, and lose their records.
    "forgotten": Case(Scene((2, 2), WRITE), (1, 1), Records),
    # A mount loses its record while it replaces a file.
    "forgotten-save": Case(Scene((2, 1), SAVE, XT, (1, -1), keeps=0), (2, 0), Records),
    # A mount closes files and syncs their directory.
    "closes": Script(("close d/f", "close d/g", "close h", "fsync d")),
    # It closes files while another mount fills the volume.
    "closes-full": Script(("close f", "close g", "rename g"), capacity=3),
    # It publishes files in each of the three ways.
    "publish": Script(("close f", "rename f", "close g", "link g", "close d/e/h", "rename d")),
    # A mount opens a file under its read lease while the file is written, delegated and removed.
    "leases": Writes(3),
    # The holder of a directory changes the mode of a file that another mount has cached.
    "covers": Chmods(3),
    "own-names": Edits(3),
}


class Variant(NamedTuple):
    scene: str
    breaks: str  # A part of the broken promise. Nothing if all promises hold.
    rules: Rules
    changes: tuple[int, ...] = ()  # Fewer than in the scene, for a plainer or quicker counter-example.


VARIANTS = {
    # Choices that builders have: an outbox may be one queue, and a directory's move may hold all its ancestors.
    "one-queue": Variant("save", "", Rules(one_queue=True)),
    "move-holds-ancestors": Variant("tree", "", Rules(moves="ancestors"), (2, 1)),
    # Each of these breaks one rule.
    "no-recall": Variant("file", "misses", Rules(others_wait=False)),
    "no-check": Variant("file", "covers", Rules(check="none")),
    "by-session": Variant("file", "nobody else", Rules(mount_remembers=False)),
    "trust-stays": Variant("file", "misses", Rules(trust_ends=False)),
    "early-yield": Variant("file", "misses", Rules(yield_is_last=False)),
    "early-hold": Variant("file", "misses", Rules(hold_is_clean=False)),
    "overtake": Variant("file", "overtakes", Rules(own_first=False)),
    "late-under-hold": Variant("file", "has held everything", Rules(if_held="ignore")),
    "late-waits": Variant("files", "for ever", Rules(if_held="wait", one_queue=True)),
    "file-not-named": Variant("replace", "lacks", Rules(names_file=False)),
    "rename-refused": Variant("save", "missing or empty", Rules(refusal_sticks=False)),
    # A check of holder, last mount or version, and an outbox that is sent again as a whole.
    "loose-check": Variant("save", "missing or empty", Rules(check="loose", if_held="wait")),
    "sent-again": Variant(
        "replace", "missing or empty", Rules(check="loose", if_held="wait", mount_remembers=False)
    ),
    "hasty-leader": Variant("open", "is gone", Rules(all_report=False)),
    "hasty-lock": Variant("lock", "same exclusive lock", Rules(all_report=False)),
    "old-report": Variant("open", "is gone", Rules(reports_are_numbered=False)),
    "passed-is-closed": Variant("open", "is gone", Rules(passed_is_open=False)),
    "early-unlock": Variant("lock", "has locked", Rules(unlock_is_last=False)),
    "silent-loss": Variant("lock", "same exclusive lock", Rules(loss_is_told=False)),
    # Caches.
    "read-under-hold": Variant("cached", "wrong copy", Rules(reads_wait=False)),
    "quiet-hold": Variant("cached", "wrong copy", Rules(hold_drops=False)),
    "quiet-change": Variant("cached", "wrong copy", Rules(change_drops=False)),
    "quiet-rename": Variant("cached-names", "wrong copy of the directory", Rules(hold_drops=False)),
    "quiet-refusal": Variant("cached", "wrong copy", Rules(refusal_drops=False)),
    "slow-answer": Variant("cached", "wrong copy", Rules(drop_overtakes=False)),
    "cache-stays": Variant("cached", "wrong copy", Rules(return_drops=False)),
    "hasty-open": Variant("cached", "old copy", Rules(open_waits=False)),
    "hold-waits": Variant("cached-calls", "for ever", Rules(hold_waits=True)),
    # Covered files.
    "edit-at-reply": Variant("own-names", "denies a name", Rules(edits_before_sending=False)),
    "lease-overtakes": Variant("own-names", "denies a name", Rules(pending_commands_count=False)),
    "late-removal": Variant("own-names", "denies a name", Rules(replies_are_compared=False)),
    "session-keeps": Variant("own-names", "denies a name", Rules(keeping_ends_with_stream=False)),
    "mode-stays": Variant("covers", "old mode", Rules(cover_invalidates=False)),
    "hasty-cover": Variant("covers", "old mode", Rules(cover_waits=False)),
    "mode-in-flight": Variant("covers", "old mode", Rules(cover_voids_responses=False)),
    # Read leases.
    "hasty-writer": Variant("leases", "misses a change", Rules(reply_waits=False)),
    "hasty-witness": Variant("leases", "misses a change", Rules(witness_waits=False)),
    "lease-beside-hold": Variant("leases", "misses a change", Rules(hold_recalls=False)),
    "lease-under-hold": Variant("leases", "misses a change", Rules(reads_wait=False)),
    "lease-forgotten": Variant("leases", "misses a change", Rules(leader_outwaits_leases=False)),
    "read-without-quorum": Variant("leases", "misses a change", Rules(quorum_after_lease=False)),
    "lease-stays": Variant("leases", "misses a change", Rules(return_drops=False)),
    "early-pong": Variant("leases", "misses a change", Rules(pong_follows_recall=False)),
    "unreported-open": Variant("leases", "is gone", Rules(return_reports_opens=False)),
    "expired-is-closed": Variant("leases", "is gone", Rules(expired_lease_is_open=False)),
    # Memory maps.
    "page-is-write": Variant("map", "covers", Rules(page_has_version=False)),
    "page-after-unlock": Variant("map-lock", "has locked", Rules(unlock_writes_pages=False), (1, 0)),
    "page-after-loss": Variant("map-lock", "has locked", Rules(loss_voids_pages=False), (1, 0)),
    "page-before-lock": Variant("map-lock", "old under a lock", Rules(lock_waits=False)),
    # Directories.
    "move-unchecked": Variant("tree", "cut off", Rules(moves="unchecked"), (1, 1)),
    "move-checked": Variant("tree", "has held everything", Rules(moves="checked"), (1, 1)),
    "quiet-rmdir": Variant("pair", "cut off", Rules(removal_is_change=False)),
    # Attributes.
    "mode-unchecked": Variant("attributes", "covers", Rules(attributes="none")),
    "one-version": Variant("attributes", "nobody else", Rules(attributes="shared")),
    "mtime-apart": Variant("attributes", "covers", Rules(mtime_is_content=False)),
    "mode-skipped": Variant("attributes", "without the chmod", Rules(follows_attributes=False), (2, 1)),
    # Quotas.
    "no-room": Variant("quota-copy", "are lost", Rules(room="none")),
    "room-told": Variant("quota-copy", "are lost", Rules(room="told")),
    "room-trusted": Variant("quota-copy", "limit is passed", Rules(room="trusted")),
    "rename-over-quota": Variant("quota-save", "missing or empty", Rules(refusal_sticks=False)),
    # Mount records.
    "same-id": Variant("forgotten", "covers", Rules(new_id=False), (2, 1)),
    "doubt-is-loss": Variant("forgotten", "reported as lost", Rules(doubt_is_told=False)),
    "own-is-enough": Variant("forgotten", "twice", Rules(check="loose")),
    # Closed data.
    "outage-yield": Variant("closes", "reads old content", Rules(keeps_unflushed=False)),
    "old-size": Variant("closes", "old size", Rules(size_comes_from="record")),
    "listing-waits": Variant("closes", "waits for the bucket", Rules(size_comes_from="flush")),
    "no-reservation": Variant("closes-full", "without a conflict", Rules(room="told")),
    "leader-forgets": Variant("closes-full", "without a conflict", Rules(reservations_are_replicated=False)),
    "hasty-close": Variant("closes", "more than a second", Rules(backlog_is_bounded=False)),
    "rename-first": Variant("publish", "'rename f' has published", Rules(overtakes_data="rename")),
    "link-first": Variant("publish", "'link g' has published", Rules(overtakes_data="link")),
    "ancestor-first": Variant("publish", "'rename d' has published", Rules(overtakes_data="ancestor")),
    "hollow-sync": Variant("closes", "in spite of the fsync", Rules(fsync_flushes_files=False)),
    "shared-fate": Variant("closes", "without a conflict", Rules(rejection_cancels="all")),
    "no-dependencies": Variant("publish", "half-written", Rules(rejection_cancels="nothing")),
    "uncounted": Variant("closes", "not reported", Rules(lost_data_is_reported=False)),
}


def build(variant: Variant, quick: bool) -> Protocol | Closes | Leases | Covers | Names:
    """A quick search still finds each counter-example: only scenes that must hold become smaller."""
    case = SCENES[variant.scene]
    if isinstance(case, Script):
        return Closes(variant.rules, case)
    if isinstance(case, Chmods):
        return Covers(variant.rules, case)
    if isinstance(case, Edits):
        return Names(variant.rules, case)
    if isinstance(case, Writes):
        return Leases(variant.rules, case)
    changes = case.quick if quick and not variant.breaks else variant.changes or case.scene.changes
    return case.protocol(variant.rules, replace(case.scene, changes=changes))
