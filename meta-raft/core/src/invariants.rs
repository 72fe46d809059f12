//! What is true of a volume after every command, for tests and for checks of volumes in use.
//!
//! A check reads the records once, a window of consecutive inodes at a time. Records that refer to
//! each other across windows are compared by a `tally`, and read again only if it does not balance.
//!
//! - `references`: names the contradictions behind a tally that does not balance
//! - `namespace`: entries, links, directories, orphans
//! - `attributes`: symlinks, extended attributes, ACLs
//! - `content`: extents, segments
//! - `inline`: the index of inline appends
//! - `quotas`: what is charged to them
//! - `usage`: counters, sessions, the digest

mod attributes;
mod content;
mod inline;
mod namespace;
mod quotas;
mod references;
mod tally;
#[cfg(test)]
mod tests;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use heliofs_proto::ids::{Ino, SessionId, VolumeId};
use heliofs_proto::v1::QuotaKind;

use self::references::References;
use crate::change::Corruption;
use crate::digest::Sums;
use crate::keys::{self, Tag};
use crate::ops::charge::is_counted;
use crate::ops::keep::Keepers;
use crate::records::{
    CountersRecord, EraseRecord, HeadRecord, InodeRecord, MountRecord, OrphanRecord, QuotaRecord,
    QuotaWalkRecord, Record, RemoveTreeRecord, ReservationsRecord, RetentionRecord,
    SegmentBlockRecord, SessionRecord, SettingsRecord,
};
use crate::view::View;

/// Records that are read at once, and the inodes of a window.
const PAGE: usize = 1000;

/// Checks a whole volume. Errors: one sentence per contradiction.
pub fn check(view: &impl View, volume: VolumeId) -> Result<(), Vec<String>> {
    check_up_to(view, volume, usize::MAX)
}

/// A part of a check: see [`check_part`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// Below `of`.
    pub index: u64,
    /// Not 0.
    pub of: u64,
}

impl Part {
    /// All of them.
    pub const WHOLE: Self = Self { index: 0, of: 1 };
}

/// For callers that divide a check. [`check`] needs little memory, so the first part does all of it.
pub fn check_part(view: &impl View, volume: VolumeId, part: Part) -> Result<(), Vec<String>> {
    match part.index {
        0 => check(view, volume),
        _ => Ok(()),
    }
}

/// As [`check`], but names only the first `problems_max` contradictions, and at least one.
pub fn check_up_to(
    view: &impl View,
    volume: VolumeId,
    problems_max: usize,
) -> Result<(), Vec<String>> {
    let mut found = Found {
        problems: Vec::new(),
        max: problems_max.max(1),
    };
    if let Err(damage) = check_all(view, volume, &mut found) {
        found.problems.insert(0, damage.to_string());
        found.problems.truncate(found.max);
    }
    if found.problems.is_empty() {
        Ok(())
    } else {
        Err(found.problems)
    }
}

fn check_all(view: &impl View, volume: VolumeId, found: &mut Found) -> Result<(), Corruption> {
    let mut records = Records::read(view, volume)?;
    let mut references = References::default();
    let mut ancestors = namespace::Ancestors::default();
    let mut extent_bytes = 0;
    let mut next = Some(keys::tag_range(volume, Tag::Inode).0);
    while let Some(from) = next {
        next = records.read_window(view, volume, &from)?;
        namespace::check(
            view,
            volume,
            &records,
            &mut references,
            &mut ancestors,
            found,
        )?;
        attributes::check(&records, found);
        extent_bytes += content::check(view, volume, &records, &mut references, found)?;
        usage::check_inodes(&records, found);
    }
    records.segments_count =
        content::check_segments(view, volume, &records, &mut references, found)?;
    quotas::check(&records, found);
    inline::check(view, volume, found)?;
    usage::check(&records, extent_bytes, found);
    for problem in crate::ops::reserve::audit(view, volume)? {
        found.expect(false, || problem);
    }
    references.explain(view, volume, found)
}

/// The digest of a volume, computed from its records: what the sums that were kept up to date must be equal to.
pub fn recomputed_digest(view: &impl View, volume: VolumeId) -> Result<Sums, Corruption> {
    let mut sums = Sums::default();
    each(view, volume, |key, value| {
        sums.add(key, value);
        Ok(())
    })?;
    Ok(sums)
}

/// Contradictions found so far.
struct Found {
    problems: Vec<String>,
    max: usize,
}

impl Found {
    /// `holds` must be true; otherwise `what` says what is wrong.
    fn expect(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds && !self.is_full() {
            self.problems.push(what());
        }
    }

    fn is_full(&self) -> bool {
        self.problems.len() >= self.max
    }
}

/// A range of inode numbers. The first and the last window are open, so that every key is in one.
#[derive(Clone, Copy, Default)]
struct Window {
    after: Option<Ino>,
    last: Option<Ino>,
}

impl Window {
    fn inos(self) -> (Bound<Ino>, Bound<Ino>) {
        (
            self.after.map_or(Bound::Unbounded, Bound::Excluded),
            self.last.map_or(Bound::Unbounded, Bound::Included),
        )
    }

    /// The records of a tag that belong to these inodes.
    fn keys(self, volume: VolumeId, tag: Tag) -> (Bytes, Bytes) {
        let (from, to) = keys::tag_range(volume, tag);
        let end_of = |ino: Ino| keys::number_range(volume, tag, ino.0).1;
        (
            self.after.map_or(from, end_of),
            self.last.map_or(to, end_of),
        )
    }
}

/// What is held of one volume. Inodes, symlinks, attributes, erased ranges and orphans are those of
/// the window. Entries, extents and segments are read as they are needed.
#[derive(Default)]
struct Records {
    window: Window,
    /// Of all windows so far.
    inodes_count: u64,
    segments_count: u64,
    /// What inodes of all windows add up to for quotas, by kind and id: bytes and inodes. Directories' without those around them.
    charged: BTreeMap<(u64, u64), (u64, u64)>,
    head: Option<HeadRecord>,
    settings: Option<SettingsRecord>,
    counters: CountersRecord,
    inodes: BTreeMap<Ino, InodeRecord>,
    symlinks: BTreeMap<Ino, Bytes>,
    xattrs: BTreeMap<(Ino, Bytes), Bytes>,
    erases: BTreeMap<Ino, EraseRecord>,
    orphans: BTreeMap<Ino, OrphanRecord>,
    /// The tree removals in progress, and the directories that they have yet to empty.
    intents: BTreeSet<u64>,
    dismantled: BTreeSet<Ino>,
    sessions: BTreeMap<SessionId, SessionRecord>,
    replies: BTreeMap<(SessionId, u64), Bytes>,
    /// By kind and id.
    quotas: BTreeMap<(u64, u64), QuotaRecord>,
    quota_walks: BTreeMap<(Ino, Ino), QuotaWalkRecord>,
}

impl Records {
    /// Reads what belongs to no window.
    fn read(view: &impl View, volume: VolumeId) -> Result<Self, Corruption> {
        let mut records = Self::default();
        let (start, end) = keys::volume_range(volume);
        for range in [
            (start, keys::tag_range(volume, Tag::Inode).0),
            keys::tag_range(volume, Tag::SegmentBlock),
            (keys::tag_range(volume, Tag::Orphan).1, end),
        ] {
            each_in(view, range, |key, value| records.take(key, value))?;
        }
        Ok(records)
    }

    /// Moves the window to the inodes from the key `from` on. Returns where the next one begins.
    fn read_window(
        &mut self,
        view: &impl View,
        volume: VolumeId,
        from: &[u8],
    ) -> Result<Option<Bytes>, Corruption> {
        self.inodes.clear();
        self.symlinks.clear();
        self.xattrs.clear();
        self.erases.clear();
        self.orphans.clear();
        let page = view.scan(from, &keys::tag_range(volume, Tag::Inode).1, PAGE)?;
        for (key, value) in &page {
            self.take(key, value)?;
        }
        let last = page.get(PAGE - 1).map(|(key, _)| key);
        let window = Window {
            after: self.window.last,
            last: last.map(|key| number(key, 0)).transpose()?.map(Ino),
        };
        self.window = window;
        for tag in [Tag::Symlink, Tag::Xattr, Tag::Erase, Tag::Orphan] {
            each_in(view, window.keys(volume, tag), |key, value| {
                self.take(key, value)
            })?;
        }
        Ok(last.map(|key| keys::after(key)))
    }

    fn take(&mut self, key: &Bytes, value: &Bytes) -> Result<(), Corruption> {
        let corrupt = |why| Corruption::Record {
            key: key.to_vec(),
            why,
        };
        let tag = Tag::of(key).ok_or_else(|| corrupt("unknown tag"))?;
        let number = |index| keys::number(key, index).ok_or_else(|| corrupt("key is too short"));
        match tag {
            Tag::Head => self.head = Some(Record::decode(key, value)?),
            Tag::Settings => self.settings = Some(Record::decode(key, value)?),
            Tag::Counters => self.counters = Record::decode(key, value)?,
            Tag::Inode => {
                self.inodes_count += 1;
                let ino = Ino(number(0)?);
                let inode: InodeRecord = decode(key, value)?;
                self.charge(ino, &inode);
                self.inodes.insert(ino, inode);
            }
            // Gone through by `namespace` and `content`.
            Tag::Name | Tag::Cookie | Tag::Extent | Tag::Segment => {}
            Tag::Symlink => {
                self.symlinks.insert(Ino(number(0)?), value.clone());
            }
            Tag::Xattr => {
                let name = (Ino(number(0)?), keys::name_of(key));
                self.xattrs.insert(name, value.clone());
            }
            Tag::Erase => put(&mut self.erases, Ino(number(0)?), key, value)?,
            Tag::SegmentBlock => {
                number(0)?;
                decode::<SegmentBlockRecord>(key, value)?;
            }
            Tag::Orphan => put(&mut self.orphans, Ino(number(0)?), key, value)?,
            Tag::RemoveTree => {
                decode::<RemoveTreeRecord>(key, value)?;
                self.intents.insert(number(0)?);
                self.dismantled.insert(Ino(number(1)?));
            }
            Tag::Session if keys::is_retention(key) => drop(RetentionRecord::decode(key, value)?),
            Tag::Session if keys::is_keepers(key) => drop(Keepers::decode(key, value)?),
            Tag::Session if crate::claims::is_key(key) => crate::claims::check(key, value)?,
            // `reserve::audit` checks these.
            Tag::Session if keys::number(key, 0).is_none() => {
                drop(ReservationsRecord::decode(key, value)?)
            }
            Tag::Mount if keys::number(key, 0) == Some(0) => {}
            // `inline` checks these.
            Tag::Session if number(0)? == 0 => {}
            Tag::Session => put(&mut self.sessions, SessionId(number(0)?), key, value)?,
            Tag::Mount => drop(MountRecord::decode(key, value)?),
            Tag::Reply => {
                let request = (SessionId(number(0)?), number(1)?);
                self.replies.insert(request, value.clone());
            }
            Tag::Quota => put(&mut self.quotas, (number(0)?, number(1)?), key, value)?,
            Tag::QuotaWalk => {
                let walk = (Ino(number(0)?), Ino(number(1)?));
                put(&mut self.quota_walks, walk, key, value)?;
            }
        }
        Ok(())
    }

    /// Counters lie before inodes.
    fn charge(&mut self, ino: Ino, inode: &InodeRecord) {
        if inode.is_snapshot() {
            return;
        }
        let mut add = |kind: QuotaKind, id: u64| {
            let sum = self.charged.entry((kind as u64, id)).or_default();
            sum.0 += inode.charged_bytes();
            sum.1 += 1;
        };
        if is_counted(&self.counters.quotas, ino) {
            add(QuotaKind::User, inode.uid.into());
            add(QuotaKind::Group, inode.gid.into());
        }
        if inode.quota != Ino(0) {
            add(QuotaKind::Directory, inode.quota.0);
        }
    }
}

fn put<K: Ord, R: Record>(
    records: &mut BTreeMap<K, R>,
    id: K,
    key: &Bytes,
    value: &Bytes,
) -> Result<(), Corruption> {
    records.insert(id, decode(key, value)?);
    Ok(())
}

fn decode<R: Record>(key: &Bytes, value: &Bytes) -> Result<R, Corruption> {
    let record = R::decode(key, value)?;
    if record.encode() != *value {
        return Err(Corruption::Record {
            key: key.to_vec(),
            why: "not in its canonical encoding",
        });
    }
    Ok(record)
}

/// The record under a key, if there is one.
fn get<R: Record>(view: &impl View, key: &[u8]) -> Result<Option<R>, Corruption> {
    view.get(key)?
        .map(|value| R::decode(key, &value))
        .transpose()
}

/// Number `index` of a key whose tag says that it has one.
fn number(key: &Bytes, index: usize) -> Result<u64, Corruption> {
    keys::number(key, index).ok_or_else(|| Corruption::Record {
        key: key.to_vec(),
        why: "key is too short",
    })
}

fn each(
    view: &impl View,
    volume: VolumeId,
    take: impl FnMut(&Bytes, &Bytes) -> Result<(), Corruption>,
) -> Result<(), Corruption> {
    each_in(view, keys::volume_range(volume), take)
}

/// Every record of a tag.
fn each_of(
    view: &impl View,
    volume: VolumeId,
    tag: Tag,
    take: impl FnMut(&Bytes, &Bytes) -> Result<(), Corruption>,
) -> Result<(), Corruption> {
    each_in(view, keys::tag_range(volume, tag), take)
}

fn each_in(
    view: &impl View,
    (mut from, to): (Bytes, Bytes),
    mut take: impl FnMut(&Bytes, &Bytes) -> Result<(), Corruption>,
) -> Result<(), Corruption> {
    loop {
        let page = view.scan(&from, &to, PAGE)?;
        for (key, value) in &page {
            take(key, value)?;
        }
        match page.last() {
            Some((key, _)) if page.len() == PAGE => from = keys::after(key),
            _ => return Ok(()),
        }
    }
}
