"""The rules, the scenes, and the state that is searched: replicated records and the memory of each mount."""

from collections.abc import Iterable
from dataclasses import dataclass, fields, replace
from functools import cache, cached_property
from typing import Any, NamedTuple, TypeVar

NOBODY = -1  # No mount.
NOTHING = -1  # No inode.
UNBORN = -2  # The version of an inode that is not created yet.
GONE = -3  # The version of an inode that is removed.
OLD = -4  # A version that no inode has any more.
ROOT = 0  # The number of the first directory. Other directories follow, then files.
LOCK = 99  # Stands among open files for an exclusive lock of file 1.
NONE: frozenset[int] = frozenset()
MOUNTS = "ABC"

T = TypeVar("T")


@dataclass(frozen=True)
class Rules:
    """The protocol. A field that differs from its default breaks a rule, unless it is marked as a free choice."""

    # Holds.
    others_wait: bool = True  # Opens and changes wait while another mount holds an inode that they name.
    names_file: bool = True  # A rename, link or unlink names the file, too, not only the directory.
    trust_ends: bool = True  # A mount that is out of touch forgets its holds and asks again.
    yield_is_last: bool = True  # A Yield follows all changes that name the inode.
    hold_is_clean: bool = True  # A mount takes a hold when no change or Yield of the inode is on its way.
    own_first: bool = True  # A change that is not deferred follows deferred ones that name the same inodes.
    keeps_unflushed: bool = True  # A mount in contact does not yield over data that it cannot upload.
    # Deferred changes.
    check: str = "version"  # "version", "loose" (holder or mount or version), or "none".
    if_held: str = "refuse"  # The fate of a change if another mount holds its inode: "refuse", "wait", "ignore".
    one_queue: bool = False  # A free choice: changes wait for all earlier ones, whichever inodes they name.
    refusal_sticks: bool = True  # A file whose write was refused replaces no other file.
    mount_remembers: bool = True  # The numbers of processed changes outlive the session.
    # Opens and locks.
    all_report: bool = True  # A new leader removes and locks nothing before each live session has reported.
    reports_are_numbered: bool = True  # A report that arrives after a later one is ignored.
    passed_is_open: bool = True  # A file whose hold was passed over counts as open until its mount is back.
    unlock_is_last: bool = True  # Unlocking waits until the outbox is empty.
    loss_is_told: bool = True  # A mount that lost a lock drops what was written under it, and tells the program.
    # Caches.
    reads_wait: bool = True  # A read waits while another mount holds the inode.
    hold_drops: bool = True  # A Hold sends Drop to the other mounts that cache the inode.
    change_drops: bool = True  # So does a change when it takes effect.
    hold_waits: bool = False  # A Hold is answered only when the other kernels have dropped the inode.
    open_waits: bool = True  # An open waits for the Drops of its own mount.
    lock_waits: bool = True  # So does a lock.
    drop_overtakes: bool = True  # A Drop also voids an answer that is on its way to the kernel.
    return_drops: bool = True  # A mount drops everything after a silence, and at a new leader.
    refusal_drops: bool = True  # A mount drops what its refused change has changed.
    # A directory's read lease that outlasts its mount's own commands.
    edits_before_sending: bool = True
    pending_commands_count: bool = True
    replies_are_compared: bool = True
    keeping_ends_with_stream: bool = True
    # The files that the delegation of a directory covers.
    cover_invalidates: bool = True  # Other mounts are told to drop their attributes.
    cover_waits: bool = True  # The holder gets the listing when they have confirmed that, or are out of contact.
    cover_voids_responses: bool = True  # A response that was read before the grant is not cached.
    # Read leases.
    reply_waits: bool = True  # A change is acknowledged when its leases are returned or have expired.
    witness_waits: bool = True  # Until then, nobody is shown the change either.
    hold_recalls: bool = True  # The grant of a delegation recalls leases like a change.
    leader_outwaits_leases: bool = True  # A new leader changes nothing while a lease of its predecessor may be in use.
    quorum_after_lease: bool = True  # A read needs a quorum round unless the mount sent it within its session lease.
    pong_follows_recall: bool = True  # A pong does not overtake a recall.
    return_reports_opens: bool = True  # A mount reports an open file before it returns the lease.
    expired_lease_is_open: bool = True  # A file whose lease has not been returned counts as open.
    # Memory maps.
    page_has_version: bool = True  # A page that is written back builds on the version that it was read at.
    unlock_writes_pages: bool = True  # Unlocking waits until the kernel has written its pages back.
    loss_voids_pages: bool = True  # After a lost lock, pages are discarded until the file is unmapped.
    # Directories. A move to another parent is "sent" at once; or it is deferred, and the cluster looks for a circle
    # ("checked") or does not ("unchecked"). A free choice: it is deferred and names all "ancestors".
    moves: str = "sent"
    removal_is_change: bool = True  # A directory gets a new version when it is removed.
    # Attributes.
    attributes: str = "apart"  # They have a version "apart", "shared" with the content, or "none".
    mtime_is_content: bool = True  # Setting the modification time is a change of content.
    follows_attributes: bool = True  # A change builds on the changes of attributes that are before it in the outbox.
    # Quotas. Room for a deferred change is "reserved"; or the mount ignores room ("none"); or it goes by what is
    # free, and the cluster refuses what does not fit ("told") or admits it ("trusted").
    room: str = "reserved"
    # Closed data.
    size_comes_from: str = "holder"  # For a stat of unflushed data: the "holder", the old "record", or a "flush".
    reservations_are_replicated: bool = True  # A new leader knows them.
    backlog_is_bounded: bool = True  # A close waits if the uploads would take more than a second.
    overtakes_data: str = ""  # What does not wait for the upload: "rename", "link", or the rename of an "ancestor".
    fsync_flushes_files: bool = True  # An fsync of a directory waits for the closed files in it.
    rejection_cancels: str = "dependents"  # Of the queue behind it: "dependents", "all" or "nothing".
    lost_data_is_reported: bool = True  # Rejected data is counted and logged, like a rejected name.
    # Mount records.
    new_id: bool = True  # A mount without a record takes a new id, so that no version comes twice.
    doubt_is_told: bool = True  # Without a record, the refusal of an old change means "unknown", not "lost".


@dataclass(frozen=True)
class Scene:
    """What programs do, and where the search begins."""

    changes: tuple[int, ...]  # The number of changes that the programs of each mount make at most.
    menu: tuple[str, ...]  # The changes to choose from.
    names: tuple[str, ...] = ("x",)  # "d/x" lies in directory d, wherever that is moved.
    start: tuple[int, ...] = (1,)  # The inode of each name.
    uses: frozenset[int] = NONE  # Files that programs open and close, and LOCK.
    full: bool = False  # The volume may have no room for a write.
    recall_wait: bool = False  # Mounts have --writeback with --recall-wait, and may yield over staged data.
    keeps: int = NOTHING  # This name always means a file with content.
    # Leaves out states that only delay others: a mount gives an idle hold back at once, and is back at once
    # after it was silent. Sessions do not end. For scenes with several inodes.
    short: bool = False
    elections: bool = True  # The leader may change, and forget open files, locks and caches.
    directories: tuple[str, ...] = ("",)  # By inode number.
    cached: frozenset[int] = NONE  # Inodes that programs read through caches.
    calls: bool = False  # The kernel locks file 1 while a write is under way.
    limit: int = 0  # Of a quota over all files. A file counts 1, and its content 1.

    @cached_property
    def homes(self) -> tuple[int, ...]:
        """The directory of each name."""
        return tuple(self.directories.index(name.rpartition("/")[0]) for name in self.names)

    @cached_property
    def first_new(self) -> int:
        """The inode that the first mount creates. Those of other mounts follow."""
        return 1 + max(self.start)

    @cached_property
    def inode_count(self) -> int:
        creates = any(action.startswith("create") for action in self.menu)
        return self.first_new + sum(1 for changes in self.changes if creates and changes)

    @cached_property
    def has_attributes(self) -> bool:
        return any(action.startswith("chmod") for action in self.menu)

    def attributes(self, inode: int) -> int:
        """The part of `State.inodes` that has the version of an inode's attributes."""
        return self.inode_count + inode

    def is_attributes(self, part: int) -> bool:
        return part >= self.inode_count

    def inode(self, part: int) -> int:
        return part % self.inode_count

    def title(self, inode: int) -> str:
        if inode >= len(self.directories):
            return f"file {inode}"
        return "the directory" if len(self.directories) == 1 else f"directory /{self.directories[inode]}"


@dataclass(frozen=True, eq=False)
class Change:
    """An entry of an outbox. Equal entries are one object: `entry` and `altered` make them.

    A part has a version: it is the content of an inode, under the inode's number, or its attributes.
    """

    text: str
    version: int  # Of all that it changes: the mount and a number.
    needs: frozenset[int]  # The inodes that it names, without the one that it creates.
    over: tuple[tuple[int, int], ...]  # Each part that it builds on, and the version that the mount knew.
    changes: tuple[int, ...]  # Parts with a new version. The content of a directory are its names.
    names: tuple[tuple[int, int], ...] = ()  # Names that it sets, and their inodes.
    creates: int = NOTHING
    deferrable: bool = True
    room: str = ""  # Under a quota: its room is "reserved", or was "passed" over.
    unchecked: frozenset[int] = NONE  # In variants: parts in `over` that the cluster does not check.
    # Only for checks.
    blind: bool = False  # It was made without knowing a change that has taken effect.
    done: bool = False  # It has taken effect, and its mount has not heard so.

    @cached_property
    def inodes(self) -> frozenset[int]:
        return self.needs | ({self.creates} - {NOTHING})


ENTRIES: dict[tuple[object, ...], Change] = {}


def entry(change: Change) -> Change:
    """The one object that stands for a change."""
    return ENTRIES.setdefault(tuple(getattr(change, field.name) for field in fields(change)), change)


@cache
def altered(change: Change, **values: Any) -> Change:
    return entry(replace(change, **values))


class Inode(NamedTuple):
    """An inode record. The version of its attributes stands in a second one, which has no holder."""

    version: int  # The last change of its content.
    holder: int  # The mount whose session may defer changes.


class Mount(NamedTuple):
    """A mount: its record, and its memory."""

    live: bool  # Record: it has a session.
    near: bool  # A leader that a majority confirms has answered it within the last second.
    holds: frozenset[int]  # Inodes that it changes without asking.
    yields: frozenset[int]  # Inodes whose Yield is on its way.
    outbox: tuple[Change, ...]  # Answered changes, without processed ones.
    uses: frozenset[int]  # Files that programs have open, and LOCK.
    left: int  # Changes that its programs may still make.
    # Only for checks.
    lost: frozenset[int] = NONE  # Inodes in the outbox whose hold was passed over.
    refused: bool = False  # A change was refused. Later ones may depend on it.
    failed: frozenset[int] = NONE  # Without `refusal_sticks`: files whose write was refused.
    unheard: tuple[Change, ...] = ()  # Where answers can be lost: processed changes without an answer.
    extra: Any = None  # What a subclass of `Protocol` keeps of a mount.


class State(NamedTuple):
    inodes: tuple[Inode, ...]
    names: tuple[int, ...]
    mounts: tuple[Mount, ...]
    leader: tuple[frozenset[int] | None, ...]  # Open files and locks that each mount has reported, or None.


class Step(NamedTuple):
    text: str
    state: State
    broken: str = ""  # The promise that this step breaks.


def put(items: tuple[T, ...], at: int, item: T) -> tuple[T, ...]:
    return items[:at] + (item,) + items[at + 1 :]


def maker(version: int) -> int:
    """The mount that made a version."""
    return version // 100 - 1


def is_empty(version: int) -> bool:
    """A file has no content between its creation and the first write."""
    return version % 2 == 1


def named(outbox: Iterable[Change]) -> set[int]:
    """The inodes that changes name."""
    return {inode for change in outbox for inode in change.inodes}


def remember(state: State, mount: int, memory: Mount) -> State:
    return state._replace(mounts=put(state.mounts, mount, memory))
