//! The inodes and directory entries that the kernel has, and which of the entries are stale. Pure.
//!
//! The kernel walks cached entries without asking the mount. A rename or unlink on another host
//! therefore waits until no entry of the directory is stale here: each has been removed from the
//! kernel or has timed out. Removing an entry needs the kernel's lock of the directory, which a
//! local operation may hold while it waits for that other host. The timeout ends such a cycle, and
//! the directory then counts as contended, so that the cycle does not form again.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::limits::KERNEL_SLACK;
use heliofs_proto::v1::{self, FileKind};

use crate::types::KERNEL_LIFETIME_MAX;

/// An entry counts as being in use for this long after the kernel was told of it.
const IN_USE_FOR: Duration = KERNEL_LIFETIME_MAX.saturating_mul(2);

/// How long the kernel caches no entries of a directory after another host removed one in use.
const CONTENDED_FOR: Duration = Duration::from_secs(10);

/// The kernel does not say whether it could move a directory, so this many lookups are prepared
/// for the move: two system calls with one retry each.
const MOVE_ATTEMPTS: u8 = 4;

/// A path walk is rarely overtaken by more than one rename of its file.
const FORMER_NAMES_MAX: usize = 4;

/// A directory and a name in it.
pub(crate) type Name<'a> = (u64, &'a [u8]);

/// An entry that the kernel has, and that is not known to be wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Dentry {
    pub(super) ino: u64,
    pub(super) is_directory: bool,
    pub(super) told: Instant,
    /// The last reply may have been to a revalidation, which holds no lock in the kernel.
    is_renewed: bool,
    /// Until when the kernel may use it without asking.
    until: Instant,
}

impl Dentry {
    /// Until when a thread may still set the entry's timeout, which would undo an expiry.
    pub(super) fn renewing_until(&self) -> Option<Instant> {
        (self.is_renewed && self.until > self.told).then_some(self.told + KERNEL_SLACK)
    }

    pub(super) fn is_in_use(&self, now: Instant) -> bool {
        now < self.told + IN_USE_FOR
    }
}

#[derive(Default)]
struct Directory {
    entries: HashMap<Bytes, Dentry>,
    /// Invalidated names that the kernel may still use, and until when.
    stale: HashMap<Bytes, Instant>,
    /// Until when it is contended, for files and for subdirectories. They are kept apart so that a
    /// lock file does not slow down every path through its directory.
    contended: [Option<Instant>; 2],
    /// When the stale entries time out that local renames have carried to other directories.
    carried_off: Option<Instant>,
    /// The name that a notifier thread is dropping from the kernel right now.
    dropping: Option<Bytes>,
    /// When another host last changed any name in it.
    changed: Option<Instant>,
    /// The parent under which the kernel last saw it.
    parent: Option<u64>,
    /// The parent under which the kernel may still have it, and the attempts that are left.
    moved_from: Option<(u64, u8)>,
}

impl Directory {
    fn mark_stale(&mut self, name: Bytes, until: Instant) {
        let known = self.stale.entry(name).or_insert(until);
        *known = until.max(*known);
    }
}

#[derive(Default)]
struct Node {
    /// The kernel's lookup count. A FORGET may arrive after the inode was given to it again.
    lookups: u64,
    names: Vec<(u64, Bytes)>,
    /// The names that it has lost, newest first.
    former_names: Vec<Bytes>,
    directory: Option<Box<Directory>>,
    /// The last attributes that the kernel was told, except for regular files.
    attr: Option<Box<v1::Attr>>,
    /// Each user and group that the kernel was told since [`Dentries::replace_attr`]. A call may have
    /// been checked against any of them.
    owners: Vec<(u32, u32)>,
}

/// See the module. It has one node for each inode in the kernel's cache.
#[derive(Default)]
pub(crate) struct Dentries(HashMap<u64, Node>);

impl Dentries {
    fn directory(&mut self, ino: u64) -> &mut Directory {
        self.0
            .entry(ino)
            .or_default()
            .directory
            .get_or_insert_default()
    }

    fn known(&mut self, ino: u64) -> Option<&mut Directory> {
        self.0.get_mut(&ino)?.directory.as_deref_mut()
    }

    fn insert(&mut self, (parent, name): Name<'_>, dentry: Dentry) {
        let name = Bytes::copy_from_slice(name);
        self.directory(parent).entries.insert(name.clone(), dentry);
        self.0
            .entry(dentry.ino)
            .or_default()
            .names
            .push((parent, name));
    }

    /// What the kernel has found under this name, unless that is a directory.
    pub(crate) fn file_at(&mut self, (parent, name): Name<'_>) -> Option<u64> {
        let dentry = self.known(parent)?.entries.get(name)?;
        (!dentry.is_directory).then_some(dentry.ino)
    }

    /// What the kernel has found under this name, if that is a directory.
    pub(crate) fn directory_at(&mut self, (parent, name): Name<'_>) -> Option<u64> {
        let dentry = self.known(parent)?.entries.get(name)?;
        dentry.is_directory.then_some(dentry.ino)
    }

    /// Whether no name of its directory was revoked since the kernel was told of this one.
    pub(crate) fn is_current(&mut self, (parent, name): Name<'_>) -> bool {
        self.known(parent).is_some_and(|directory| {
            let entry = directory.entries.get(name);
            entry.is_some_and(|it| directory.changed < Some(it.told))
        })
    }

    /// The directories in which the kernel knows a name of the inode.
    pub(crate) fn parents(&self, ino: u64) -> Vec<u64> {
        let names = self.0.get(&ino).into_iter().flat_map(|node| &node.names);
        names.map(|(parent, _)| *parent).collect()
    }

    /// The names by which a path walk may have reached the inode.
    pub(crate) fn names_of(&self, ino: u64) -> Vec<Bytes> {
        self.0.get(&ino).map_or_else(Vec::new, |node| {
            let current = node.names.iter().map(|(_, name)| name);
            current.chain(&node.former_names).cloned().collect()
        })
    }

    /// A directory and its ancestors, as the kernel last saw them.
    pub(crate) fn path_to(&mut self, directory: u64) -> Vec<u64> {
        let (mut path, mut next) = (Vec::new(), Some(directory));
        // Outdated parents can form a cycle.
        while let Some(ino) = next.filter(|it| !path.contains(it)) {
            path.push(ino);
            next = self.known(ino).and_then(|it| it.parent);
        }
        path
    }

    /// Forgets an entry that the kernel has dropped, or is about to.
    pub(crate) fn remove(&mut self, (parent, name): Name<'_>) -> Option<Dentry> {
        let (name, dentry) = self.known(parent)?.entries.remove_entry(name)?;
        if let Some(node) = self.0.get_mut(&dentry.ino) {
            node.names.retain(|it| it.0 != parent || it.1 != name);
            node.former_names.truncate(FORMER_NAMES_MAX - 1);
            node.former_names.insert(0, name);
        }
        Some(dentry)
    }

    /// Records an entry that the kernel is about to get. Returns how long the kernel may cache it,
    /// which is at most `lifetime`.
    pub(super) fn grant(
        &mut self,
        (parent, name): Name<'_>,
        (ino, is_directory): (u64, bool),
        lifetime: Duration,
        now: Instant,
    ) -> Duration {
        // The kernel looks these up to resolve file handles, and makes no entry for them.
        if matches!(name, b"." | b"..") {
            return lifetime;
        }
        if is_directory {
            let own = self.directory(ino);
            if let Some(before) = own.parent.replace(parent).filter(|it| *it != parent) {
                own.moved_from = Some((before, MOVE_ATTEMPTS));
            }
        }
        let directory = self.directory(parent);
        let is_contended = directory.contended[usize::from(is_directory)] > Some(now);
        let (lifetime, until) = match is_contended || lifetime.is_zero() {
            true => (Duration::ZERO, now),
            false => (lifetime, now + lifetime + KERNEL_SLACK),
        };
        if let Some(known) = directory.entries.get_mut(name).filter(|it| it.ino == ino) {
            known.told = now;
            known.is_renewed = true;
            known.until = known.until.max(until);
        } else {
            let is_renewed = directory.stale.contains_key(name);
            self.remove((parent, name));
            self.insert(
                (parent, name),
                Dentry {
                    ino,
                    is_directory,
                    told: now,
                    is_renewed,
                    until,
                },
            );
        }
        lifetime
    }

    /// Follows a local rename, in which the kernel keeps the timeouts of entries. Returns the new
    /// names that another host may have changed again before they were recorded here.
    pub(super) fn rename<'a>(
        &mut self,
        from: Name<'a>,
        to: Name<'a>,
        exchange: bool,
        now: Instant,
    ) -> Vec<Name<'a>> {
        let (moved, other) = (self.remove(from), self.remove(to).filter(|_| exchange));
        let mut doubtful = Vec::new();
        let moves = std::iter::once((moved, from, to)).chain(exchange.then_some((other, to, from)));
        for (dentry, from, to) in moves {
            if self.carry_stale(from, to, now) {
                doubtful.push(to);
            }
            let Some(dentry) = dentry else { continue };
            self.insert(to, dentry);
            if dentry.is_directory {
                self.directory(dentry.ino).parent = Some(to.0);
            }
            let (target, kind) = (self.directory(to.0), usize::from(dentry.is_directory));
            let contended = target.contended[kind];
            if dentry.until > now && (target.changed >= Some(dentry.told) || contended > Some(now))
            {
                doubtful.push(to);
            }
            // The source would otherwise keep carrying cached entries into the target.
            let source = &mut self.directory(from.0).contended[kind];
            *source = contended.max(*source);
        }
        doubtful
    }

    /// If another host replaced `from` during a local rename, the kernel moves the stale entry to
    /// `to`, and that host has to keep waiting for it. Returns whether this is the case.
    fn carry_stale(&mut self, from: Name<'_>, to: Name<'_>, now: Instant) -> bool {
        let Some(until) = self.snapshot(from).stale.filter(|until| *until > now) else {
            return false;
        };
        if from.0 != to.0 {
            let source = self.directory(from.0);
            source.carried_off = source.carried_off.max(Some(until));
        }
        self.directory(to.0)
            .mark_stale(Bytes::copy_from_slice(to.1), until);
        true
    }

    /// Marks `names` in `parent` as stale (`None`: all that are in use). `exact` means that they
    /// have certainly changed. Returns the entries that the kernel has to be told about.
    pub(super) fn revoke(
        &mut self,
        parent: u64,
        names: Option<&[Bytes]>,
        exact: bool,
        now: Instant,
    ) -> Vec<(Bytes, Dentry)> {
        let Some(directory) = self.known(parent) else {
            return Vec::new();
        };
        directory.changed = Some(now);
        let entries = &directory.entries;
        let owned = |(name, dentry): (&Bytes, &Dentry)| (name.clone(), *dentry);
        let revoked: Vec<_> = match names {
            Some(names) => names
                .iter()
                .filter_map(|it| entries.get_key_value(it))
                .map(owned)
                .collect(),
            None => entries
                .iter()
                .filter(|(_, it)| it.is_in_use(now))
                .map(owned)
                .collect(),
        };
        for (name, dentry) in &revoked {
            let directory = self.directory(parent);
            if dentry.until > now {
                directory.mark_stale(name.clone(), dentry.until);
            }
            if exact {
                if dentry.is_in_use(now) {
                    directory.contended[usize::from(dentry.is_directory)] =
                        Some(now + CONTENDED_FOR);
                }
                self.remove((parent, name));
            }
        }
        revoked
    }

    /// The directories in which the kernel has entries.
    pub(super) fn directories(&self) -> Vec<u64> {
        let has_entries = |node: &Node| {
            node.directory
                .as_ref()
                .is_some_and(|it| !it.entries.is_empty())
        };
        self.0
            .iter()
            .filter(|(_, node)| has_entries(node))
            .map(|(ino, _)| *ino)
            .collect()
    }

    /// The state of a name before the kernel is notified, for [`Self::notified`].
    pub(super) fn snapshot(&mut self, (parent, name): Name<'_>) -> Snapshot {
        self.known(parent)
            .map_or_else(Snapshot::default, |it| Snapshot {
                dentry: it.entries.get(name).copied(),
                stale: it.stale.get(name).copied(),
            })
    }

    /// The kernel no longer uses what it was told of the name up to the snapshot.
    pub(super) fn notified(&mut self, (parent, name): Name<'_>, before: Snapshot) {
        let Some(directory) = self.known(parent) else {
            return;
        };
        if directory.stale.get(name).copied() == before.stale {
            directory.stale.remove(name);
        }
        if let Some(dentry) = directory.entries.get_mut(name)
            && Some(*dentry) == before.dentry
        {
            dentry.until = dentry.told;
        }
    }

    /// When the last stale entry of a directory times out, if it has any.
    pub(super) fn stale_until(&mut self, ino: u64, now: Instant) -> Option<Instant> {
        let Directory {
            stale, carried_off, ..
        } = self.known(ino)?;
        stale.retain(|_, until| *until > now);
        stale
            .values()
            .copied()
            .chain(carried_off.filter(|it| *it > now))
            .max()
    }

    /// A notifier thread starts on a name. Returns its entry, unless that is to be dropped.
    pub(super) fn begin_notifying(&mut self, (parent, name): Name<'_>) -> Option<Dentry> {
        let directory = self.known(parent)?;
        let valid = directory.entries.get(name).copied();
        directory.dropping = valid.is_none().then(|| Bytes::copy_from_slice(name));
        valid
    }

    pub(super) fn end_notifying(&mut self, parent: u64) {
        if let Some(directory) = self.known(parent) {
            directory.dropping = None;
        }
    }

    pub(super) fn is_dropping(&mut self, (parent, name): Name<'_>) -> bool {
        self.known(parent)
            .is_some_and(|it| it.dropping.as_deref() == Some(name))
    }

    /// Returns the former parent from which the kernel may have to move directory `ino`.
    pub(super) fn attempt_move(&mut self, ino: u64) -> Option<u64> {
        let (from, attempts) = self.known(ino)?.moved_from.as_mut()?;
        *attempts = attempts.checked_sub(1)?;
        Some(*from)
    }

    /// Records attributes that the kernel is about to get.
    pub(super) fn keep_attr(&mut self, attr: &v1::Attr) {
        let Some(node) = self.0.get_mut(&attr.ino) else {
            return;
        };
        if !node.owners.contains(&(attr.uid, attr.gid)) {
            node.owners.reserve_exact(1);
            node.owners.push((attr.uid, attr.gid));
        }
        if attr.kind() != FileKind::File {
            **node.attr.get_or_insert_default() = *attr;
        }
    }

    /// Like [`Self::keep_attr`] for the reply to a local change or a refresh. The kernel takes that
    /// one under the inode lock, so it checks no later call against a former owner.
    pub(crate) fn replace_attr(&mut self, attr: &v1::Attr) {
        if let Some(node) = self.0.get_mut(&attr.ino) {
            node.owners.clear();
        }
        self.keep_attr(attr);
    }

    /// The last attributes that the kernel was told of an inode that is not a regular file.
    pub(crate) fn attr(&self, ino: u64) -> Option<v1::Attr> {
        self.0.get(&ino)?.attr.as_deref().copied()
    }

    /// The users and groups against which the kernel may have checked a call, if any are known.
    pub(super) fn owners(&self, ino: u64) -> Vec<(u32, u32)> {
        self.0.get(&ino).map_or_default(|it| it.owners.clone())
    }

    pub(super) fn inodes(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    pub(super) fn given(&mut self, ino: u64) {
        self.0.entry(ino).or_default().lookups += 1;
    }

    /// Handles a FORGET. Returns whether the kernel no longer has the inode.
    pub(super) fn forget(&mut self, ino: u64, lookups: u64) -> bool {
        if let Some(node) = self.0.get_mut(&ino).filter(|it| it.lookups > lookups) {
            node.lookups -= lookups;
            return false;
        }
        for (parent, name) in self.0.remove(&ino).unwrap_or_default().names {
            if let Some(directory) = self.known(parent)
                && directory.entries.get(&name).is_some_and(|it| it.ino == ino)
            {
                directory.entries.remove(&name);
            }
        }
        true
    }
}

/// See [`Dentries::snapshot`].
#[derive(Clone, Copy, Default)]
pub(super) struct Snapshot {
    pub(super) dentry: Option<Dentry>,
    stale: Option<Instant>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::name;

    const SECOND: Duration = Duration::from_secs(1);
    const NAME: Name<'static> = (1, b"a");

    fn with_entry(is_directory: bool) -> (Dentries, Instant) {
        let (mut dentries, now) = (Dentries::default(), Instant::now());
        dentries.grant(NAME, (7, is_directory), SECOND, now);
        (dentries, now)
    }

    #[test]
    fn an_entry_that_cannot_be_expired_is_stale_until_it_times_out() {
        let (mut dentries, now) = with_entry(true);
        dentries.revoke(1, None, false, now);
        assert!(dentries.snapshot(NAME).dentry.is_some(), "it may be valid");
        let until = dentries.stale_until(1, now).unwrap();
        assert!(until > now + SECOND);
        assert_eq!(dentries.stale_until(1, until), None);
    }

    #[test]
    fn a_former_owner_is_remembered_until_a_local_change() {
        for kind in [FileKind::Directory, FileKind::File] {
            let (mut dentries, _) = with_entry(kind == FileKind::Directory);
            assert_eq!(dentries.owners(7), []);
            let owned_by = |uid| v1::Attr {
                ino: 7,
                kind: kind.into(),
                uid,
                ..Default::default()
            };
            for uid in [1000, 0, 0] {
                dentries.keep_attr(&owned_by(uid));
            }
            assert_eq!(dentries.owners(7), [(1000, 0), (0, 0)]);
            dentries.replace_attr(&owned_by(5));
            assert_eq!(dentries.owners(7), [(5, 0)]);
        }
    }

    #[test]
    fn a_notification_does_not_cover_a_later_entry() {
        let (mut dentries, now) = with_entry(false);
        dentries.revoke(1, None, false, now);
        let (first, now) = (dentries.snapshot(NAME), now + SECOND / 2);
        dentries.grant(NAME, (8, false), SECOND, now);
        dentries.revoke(1, None, false, now);
        dentries.notified(NAME, first);
        assert!(dentries.stale_until(1, now).is_some());
        let second = dentries.snapshot(NAME);
        dentries.notified(NAME, second);
        assert_eq!(dentries.stale_until(1, now), None);
    }

    #[test]
    fn only_the_removal_of_an_entry_in_use_makes_a_directory_contended() {
        let (mut dentries, now) = with_entry(false);
        assert!(
            dentries
                .revoke(1, Some(&[name("new")]), true, now)
                .is_empty()
        );
        assert_eq!(dentries.grant(NAME, (7, false), SECOND, now), SECOND);
        dentries.revoke(1, Some(&[name("a")]), true, now);
        assert!(dentries.grant(NAME, (8, false), SECOND, now).is_zero());
        assert_eq!(dentries.grant((1, b"d"), (9, true), SECOND, now), SECOND);
        assert_eq!(
            dentries.grant(NAME, (8, false), SECOND, now + CONTENDED_FOR),
            SECOND
        );
    }

    #[test]
    fn a_rename_that_an_invalidation_has_overtaken_is_doubtful() {
        let (mut dentries, now) = with_entry(false);
        assert!(dentries.rename(NAME, (1, b"b"), false, now).is_empty());
        dentries.revoke(1, Some(&[name("a")]), true, now);
        assert_eq!(dentries.rename((1, b"b"), NAME, false, now), [NAME]);
        assert!(dentries.forget(7, 1));
        assert!(dentries.directories().is_empty());
    }
}
