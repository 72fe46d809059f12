//! What the kernel has of one regular file, as far as the mount can prove it. Pure.
//!
//! The kernel ignores a reply that a write or an invalidation has overlapped, and does not say so.
//! A view therefore has bounds instead of a size, and stays in doubt until a refresh has succeeded.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use heliofs_proto::v1;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::refills::Refills;

/// How long after another host's last change new handles of a file bypass the page cache.
const SHARED_FOR: Duration = Duration::from_secs(30);

/// The mode, owner and group of a file.
pub(crate) type Access = (u32, u32, u32);

pub(crate) fn access(attr: &v1::Attr) -> Option<Access> {
    Some((attr.mode, attr.uid, attr.gid))
}

/// How a handle can write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Writer {
    Direct,
    Cached,
    /// Also through a mapping, which FUSE does not report.
    Mappable,
}

/// Whether the next refresh has to drop the pages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Pages {
    #[default]
    Good,
    /// They were dropped without the inode lock. A page with a write on its way to the mount may
    /// have been dropped and read again, without that write.
    Suspect,
    /// They are outdated, and only the refresh drops them.
    Stale,
}

/// Counts the events of a view, so that a slow step can tell what has happened since it began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Version {
    doubts: u32,
    local_changes: u32,
    short_reads: u32,
    raises: u32,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct View {
    /// The kernel's size is at least this, once the local calls that were answered have returned.
    least: u64,
    /// Its size is at most this.
    most: u64,
    pub(crate) access: Option<Access>,
    /// The permissions that are on their way to the kernel under the inode lock.
    access_if_taken: Option<Access>,
    /// A query has gone on without a refresh, so a call may have been checked against former ones.
    pub(crate) has_missed_refresh: bool,
    /// Its link count is at least this.
    links: u32,
    is_doubted: bool,
    version: Version,
    /// The last size that the mount itself has tried to give to the kernel.
    offered: u64,
    /// The size of the last store notification that was sent without the inode lock.
    raised: u64,
    /// The upper bound if the kernel takes that size, with the local changes since.
    most_if_taken: u64,
    /// Where the last short read has ended. The kernel has filled the rest of that page with zeros.
    padded: u64,
    writers: BTreeMap<u64, Writer>,
    shared_at: Option<Instant>,
    /// Its first writer here did not get the write delegation.
    pub(crate) is_contended: bool,
    pub(crate) pages: Pages,
    /// A program on this host has a lock on the file.
    pub(crate) is_locked: bool,
    /// A program has read or written pages since the view was made, or had the file open before.
    pub(crate) is_in_use: bool,
    /// The handles whose O_TRUNC the kernel may still apply over the writes of other handles.
    truncating: Vec<u64>,
    /// Those whose O_TRUNC it may still apply, but beside which no writer has been open yet.
    truncating_alone: Vec<u64>,
    pub(crate) refills: Refills,
}

impl Default for View {
    /// The kernel may have anything, for example from an earlier worker.
    fn default() -> Self {
        Self {
            least: 0,
            most: u64::MAX,
            access: None,
            access_if_taken: None,
            has_missed_refresh: false,
            links: 0,
            is_doubted: true,
            version: Version::default(),
            offered: 0,
            raised: 0,
            most_if_taken: 0,
            padded: 0,
            writers: BTreeMap::new(),
            shared_at: None,
            is_contended: false,
            pages: Pages::Good,
            is_locked: false,
            is_in_use: false,
            truncating: Vec::new(),
            truncating_alone: Vec::new(),
            refills: Refills::default(),
        }
    }
}

impl View {
    /// The view of an inode that the kernel makes from `attr`.
    fn of(attr: &v1::Attr) -> Self {
        let mut view = Self::default();
        view.assume(attr);
        view
    }

    pub(crate) fn version(&self) -> Version {
        self.version
    }

    pub(crate) fn least(&self) -> u64 {
        self.least
    }

    pub(crate) fn most(&self) -> u64 {
        self.most
    }

    /// Whether the kernel's size is surely not `size`.
    pub(crate) fn rules_out(&self, size: u64) -> bool {
        !self.is_doubted && self.truncating.is_empty() && !(self.least..=self.most).contains(&size)
    }

    /// The file may have changed in a way that did not pass through the kernel.
    pub(crate) fn doubt(&mut self) {
        self.is_doubted = true;
        self.version.doubts = self.version.doubts.wrapping_add(1);
    }

    pub(crate) fn has_access(&self, attr: &v1::Attr) -> bool {
        self.access == access(attr)
    }

    /// Whether the kernel has, or takes from a reply with `attr`, what it uses without asking: the
    /// owner, and a link count that no local removal brings to zero while the file has a name.
    pub(crate) fn is_usable(&self, attr: &v1::Attr) -> bool {
        self.equals(attr) || self.has_access(attr) && self.links >= attr.nlink
    }

    /// A local call removes one of the file's names.
    pub(crate) fn unlinked(&mut self) {
        self.links = self.links.saturating_sub(1);
    }

    /// Whether a reply with `attr` would leave the kernel's size and permissions as they are.
    fn equals(&self, attr: &v1::Attr) -> bool {
        self.least == self.most && self.agrees(attr, self.least)
    }

    /// Whether only local writes separate the kernel from `attr`. `least` is [`View::least`] from
    /// before `attr` was read.
    pub(crate) fn agrees(&self, attr: &v1::Attr, least: u64) -> bool {
        let sizes = least.min(self.least)..=self.most;
        !self.is_doubted && self.has_access(attr) && sizes.contains(&attr.size)
    }

    /// Whether the kernel needs something that no notification can give it.
    pub(crate) fn needs_refresh(&self, attr: &v1::Attr) -> bool {
        attr.size < self.most || !self.has_access(attr) || self.pages == Pages::Stale
    }

    fn changed_locally(&mut self) {
        self.version.local_changes = self.version.local_changes.wrapping_add(1);
    }

    /// A local call may raise the kernel's size to `end`.
    pub(crate) fn extending(&mut self, end: u64) {
        self.changed_locally();
        self.most = self.most.max(end);
        self.most_if_taken = self.most_if_taken.max(end);
    }

    /// It does, and the kernel takes no other size until it has.
    pub(crate) fn extended(&mut self, end: u64) {
        self.extending(end);
        self.least = self.least.max(end);
        self.is_in_use = true;
    }

    /// A local open has truncated the file. The kernel follows a moment later, and then forgets the
    /// size that the writes of other handles have given it since.
    pub(crate) fn emptied(&mut self, handle: u64) {
        self.changed_locally();
        self.refills.forget_reads();
        (self.least, self.most) = (0, 0);
        self.truncating_alone.push(handle);
        self.note_overlaps();
    }

    /// Either the truncating open or the writer's can come first.
    fn note_overlaps(&mut self) {
        let has_other_writer = |handle: &mut u64| self.writers.keys().any(|it| it != handle);
        let before = self.truncating.len();
        let overlapped = self.truncating_alone.extract_if(.., has_other_writer);
        self.truncating.extend(overlapped);
        if self.truncating.len() > before {
            self.doubt();
        }
    }

    /// A request through `handle` proves that its open has returned.
    pub(crate) fn used(&mut self, handle: u64) {
        self.truncating_alone.retain(|it| *it != handle);
        if self.truncating.extract_if(.., |it| *it == handle).count() > 0 {
            self.least = 0;
            self.doubt();
        }
    }

    /// The kernel gets `attr` in the reply to a local change, which it always takes.
    pub(crate) fn replaced(&mut self, attr: &v1::Attr) {
        self.extending(attr.size);
        self.refills.forget_reads();
        (self.least, self.most, self.access) = (attr.size, attr.size, access(attr));
        (self.access_if_taken, self.links) = (None, attr.nlink);
    }

    /// The kernel may or may not get `size`.
    pub(crate) fn widen(&mut self, size: u64) {
        (self.least, self.most) = (self.least.min(size), self.most.max(size));
        (self.offered, self.is_doubted) = (size, true);
        self.most_if_taken = self.most_if_taken.max(size);
    }

    /// The largest size up to `size` that uncovers no zeros, if the pages were dropped after `since`.
    fn safe_size(&self, size: u64, since: Version) -> u64 {
        if self.version.short_reads == since.short_reads {
            return size;
        }
        size.min(self.padded.max(self.least))
    }

    /// Returns how far a notification may raise the size towards `size`, and records that it does.
    pub(crate) fn raise(&mut self, size: u64, since: Version) -> u64 {
        self.raised = self.safe_size(size, since);
        self.version.raises = self.version.raises.wrapping_add(1);
        self.widen(self.raised);
        self.doubt();
        self.raised
    }

    /// The size to which a notification has raised the file after `since`, or 0.
    pub(crate) fn raised_since(&self, since: Version) -> u64 {
        if self.version.raises == since.raises {
            return 0;
        }
        self.raised
    }

    pub(crate) fn has_changed_locally(&self, since: Version) -> bool {
        self.version.local_changes != since.local_changes
    }

    /// Decides whether the kernel may get `attr`, which was read after `since`. It always takes a
    /// reply that it gets `under_lock`.
    pub(crate) fn offer(&mut self, attr: &v1::Attr, since: Version, under_lock: bool) -> bool {
        if self.has_changed_locally(since) || self.safe_size(attr.size, since) < attr.size {
            return false;
        }
        self.widen(attr.size);
        self.most_if_taken = attr.size;
        self.access_if_taken = access(attr).filter(|_| under_lock);
        if under_lock {
            self.least = attr.size;
            // A permission check takes no lock, so it may still find the former ones.
            self.access = self.access.filter(|_| self.has_access(attr));
        }
        true
    }

    /// The kernel has taken `attr`, which was read after `since`.
    pub(crate) fn confirm(&mut self, attr: &v1::Attr, since: Version) {
        self.access = self.access_if_taken.take().or(self.access);
        self.links = attr.nlink;
        if !self.has_changed_locally(since) {
            self.access = access(attr);
            // A short read or another offer may have lowered the size again.
            self.least = self.safe_size(attr.size.min(self.offered), since);
        }
        self.most = self.most.min(self.most_if_taken.max(attr.size));
        self.is_doubted = self.version.doubts != since.doubts
            || self.pages != Pages::Good
            || !self.truncating.is_empty();
    }

    /// Lets the kernel take `attr` from any reply.
    pub(crate) fn assume(&mut self, attr: &v1::Attr) {
        self.replaced(attr);
        self.is_doubted = false;
    }

    /// Whether the kernel's size keeps programs from seeing the zeros after a short read that ends
    /// at `end`. `seen` is a size that the kernel was just found to have.
    pub(crate) fn hides(&self, end: u64, seen: Option<u64>) -> bool {
        end >= self.most
            || !self.is_doubted && end >= self.least
            || seen.is_some_and(|size| size.max(self.offered) <= end)
    }

    /// The kernel is about to get a short read, whose end it may take as the size.
    pub(crate) fn read_short(&mut self, end: u64) {
        self.version.short_reads = self.version.short_reads.wrapping_add(1);
        self.padded = end;
        if end < self.least {
            self.least = end;
            self.doubt();
        }
    }

    pub(crate) fn add_writer(&mut self, handle: u64, writer: Writer) {
        self.writers.insert(handle, writer);
        self.note_overlaps();
    }

    /// Whether a handle can write at least like `writer`.
    pub(crate) fn has_writer(&self, writer: Writer) -> bool {
        self.writers.values().any(|it| *it >= writer)
    }

    /// Another host has changed the file while it is open here.
    pub(crate) fn share(&mut self, now: Instant) {
        self.shared_at = Some(now);
    }

    pub(crate) fn is_shared(&self, now: Instant) -> bool {
        self.shared_at.is_some_and(|at| now < at + SHARED_FOR)
    }
}

/// The views of the files in the kernel's cache.
#[derive(Default)]
pub(crate) struct Views(Mutex<HashMap<u64, View>>);

impl Views {
    pub(crate) fn get(&self, ino: u64) -> Option<MappedMutexGuard<'_, View>> {
        MutexGuard::try_map(self.0.lock(), |views| views.get_mut(&ino)).ok()
    }

    /// The view of a file that the kernel is known to have.
    pub(crate) fn of(&self, ino: u64) -> MappedMutexGuard<'_, View> {
        MutexGuard::map(self.0.lock(), |views| views.entry(ino).or_default())
    }

    /// Whether programs may have written pages of the file that only the kernel has. FUSE reports
    /// neither `mmap` nor `munmap`, so that is so until the last O_RDWR handle is released.
    pub(crate) fn may_be_mapped(&self, ino: u64) -> bool {
        self.get(ino)
            .is_some_and(|it| it.has_writer(Writer::Mappable))
    }

    /// Whether the kernel may take a reply with `attr` from a thread that has no lock of the file.
    pub(crate) fn may_take(&self, attr: &v1::Attr) -> bool {
        let mut views = self.0.lock();
        let view = views.entry(attr.ino).or_insert_with(|| View::of(attr));
        view.equals(attr)
    }

    /// The kernel had the inode when it was invalidated. If it had it from an earlier worker, it
    /// may have ignored the first reply of this one.
    pub(super) fn invalidated(&self, ino: u64) {
        let mut view = self.of(ino);
        if view.version.doubts == 0 {
            view.doubt();
        }
    }

    pub(crate) fn released(&self, ino: u64, handle: u64) {
        if let Some(mut view) = self.get(ino) {
            view.used(handle);
            // After direct writes, a refresh lets the kernel cache the attributes again.
            if view.writers.remove(&handle).is_some()
                && view.writers.is_empty()
                && view.least != view.most
            {
                view.doubt();
            }
            view.is_contended &= !view.writers.is_empty();
        }
    }

    /// Handles a FORGET. The count of lookups is too low for an earlier worker's inodes, so one
    /// can also arrive for an open file.
    pub(super) fn forget(&self, ino: u64) {
        let mut views = self.0.lock();
        if views.get(&ino).is_some_and(|it| it.writers.is_empty()) {
            views.remove(&ino);
        }
    }
}
