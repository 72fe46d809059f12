//! One command's reads and writes: typed records over an overlay, and what they imply.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{
    Epoch, Ino, MountId, Position, SegmentId, SessionId, UnixNanos, VolumeId,
};
use heliofs_proto::v1;

use crate::change::{Change, Corruption, Touched};
use crate::ops::charge::Charges;
use crate::ops::dir::COOKIE_FIRST;
use crate::records::{
    CountersRecord, HeadRecord, Holder, InodeRecord, NameRecord, OrphanRecord, Record,
    SettingsRecord, Version,
};
use crate::view::{Overlay, Remembered, View};
use crate::{claims, keys};

/// Inode numbers this close belong to one run. Passing over a record costs a fraction of a lookup.
const RUN_GAP_MAX: u64 = 4;

/// A scan costs several lookups, so shorter runs are not read ahead.
const RUN_LENGTH_MIN: usize = 8;

/// A scan passes over about this many records in the time of one lookup.
const SCANNED_PER_LOOKUP: usize = 10;

/// Why an op did not succeed.
#[derive(Debug)]
pub(crate) enum OpError {
    /// A verdict for the caller; nothing changes.
    Refused(FsError),
    /// The node must stop.
    Corrupt(Corruption),
}

impl From<Corruption> for OpError {
    fn from(corruption: Corruption) -> Self {
        Self::Corrupt(corruption)
    }
}

impl From<FsError> for OpError {
    fn from(error: FsError) -> Self {
        Self::Refused(error)
    }
}

/// What an op returns.
pub(crate) type OpResult<T = v1::Reply> = Result<T, OpError>;

/// An inode's holder, and the directory that covers it.
type Named = (Option<Holder>, Option<Ino>);

/// One command in the making. Changes are dropped unless the op succeeds.
pub(crate) struct Txn<V> {
    overlay: Overlay<Remembered<V>>,
    pub(crate) volume: VolumeId,
    /// The position that this command takes.
    pub(crate) position: Position,
    /// The command's effective time.
    pub(crate) time: UnixNanos,
    pub(crate) session: SessionId,
    pub(crate) caller: v1::Caller,
    /// Whose command it is, if it says so and the volume knows of mounts.
    pub(crate) mount: Option<MountId>,
    pub(crate) core_level: u32,
    /// The inodes that a session's command has read.
    pub(crate) named: RefCell<BTreeMap<Ino, Named>>,
    freed: Vec<SegmentId>,
    touched: Vec<Touched>,
    counters: Option<CountersRecord>,
    /// What quotas are to be charged in the end.
    pub(crate) charges: Charges,
}

/// What a command left behind.
pub(crate) struct Effects {
    pub(crate) changes: Vec<Change>,
    pub(crate) freed: Vec<SegmentId>,
    pub(crate) touched: Vec<Touched>,
}

impl<V> Txn<V> {
    /// Whether the volume had `feature` when the command began.
    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.core_level >= feature.version()
    }
}

impl<V: View> Txn<V> {
    pub(crate) fn new(view: V, command: &v1::Command, head: &HeadRecord, core_level: u32) -> Self {
        Self {
            overlay: Overlay::new(Remembered::new(view)),
            volume: VolumeId(command.volume),
            position: head.position,
            time: head.time,
            mount: (core_level >= Feature::MountIds.version() && command.mount != 0)
                .then_some(MountId(command.mount)),
            core_level,
            session: SessionId(command.session),
            caller: command.caller.unwrap_or_default(),
            named: RefCell::default(),
            freed: Vec::new(),
            touched: Vec::new(),
            counters: None,
            charges: Charges::default(),
        }
    }

    /// Ends the command: writes what was kept back and merges what was touched more than once.
    pub(crate) fn finish(mut self) -> Result<Effects, Corruption> {
        if let Some(counters) = self.counters.take() {
            self.overlay
                .set(keys::counters(self.volume), Some(counters.encode()))?;
        }
        if self.has(Feature::SessionClaims) {
            claims::index_delegations(&mut self.overlay, self.volume)?;
            let orphan = OrphanRecord { since: self.time };
            claims::date_orphans(&mut self.overlay, self.volume, &orphan)?;
        }
        let mut touched = self.touched;
        touched.sort_unstable();
        touched.dedup_by(|next, first| match (&*next, &mut *first) {
            (
                Touched::Inode {
                    ino,
                    attr,
                    content,
                    xattr,
                },
                Touched::Inode {
                    ino: i,
                    attr: a,
                    content: c,
                    xattr: x,
                },
            ) if ino == i => {
                *a |= attr;
                *c |= content;
                *x |= xattr;
                true
            }
            (next, first) => next == first,
        });
        Ok(Effects {
            changes: self.overlay.into_changes(),
            freed: self.freed,
            touched,
        })
    }

    // ---- records

    pub(crate) fn get<R: Record>(&self, key: &[u8]) -> Result<Option<R>, Corruption> {
        self.overlay
            .get(key)?
            .map(|value| R::decode(key, &value))
            .transpose()
    }

    pub(crate) fn exists(&self, key: &[u8]) -> Result<bool, Corruption> {
        Ok(self.overlay.get(key)?.is_some())
    }

    pub(crate) fn put(&mut self, key: Bytes, record: &impl Record) -> Result<(), Corruption> {
        self.overlay.set(key, Some(record.encode()))
    }

    /// For keys that hold a fresh id: the read of what was there before is saved.
    pub(crate) fn put_fresh(&mut self, key: Bytes, record: &impl Record) {
        self.overlay.insert_fresh(key, record.encode());
    }

    pub(crate) fn get_bytes(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        self.overlay.get(key)
    }

    pub(crate) fn put_bytes(&mut self, key: Bytes, value: Bytes) -> Result<(), Corruption> {
        self.overlay.set(key, Some(value))
    }

    pub(crate) fn remove(&mut self, key: Bytes) -> Result<(), Corruption> {
        self.overlay.set(key, None)
    }

    /// Removes a record whose value a scan has just returned, without reading it again.
    pub(crate) fn remove_scanned(&mut self, key: Bytes, value: Bytes) {
        self.overlay.remove_scanned(key, value);
    }

    pub(crate) fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        records_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
        self.overlay.scan(from, to, records_max)
    }

    /// Announces reads of these kinds of records of many inodes. Files that were created together
    /// have neighbouring numbers, and one scan then replaces their lookups. No result changes.
    pub(crate) fn read_ahead(
        &mut self,
        tags: &[keys::Tag],
        mut inos: Vec<u64>,
    ) -> Result<(), Corruption> {
        inos.sort_unstable();
        let runs = inos.chunk_by(|before, next| next - before <= RUN_GAP_MAX);
        for run in runs.filter(|run| run.len() >= RUN_LENGTH_MIN) {
            let records_max = run.len() * RUN_GAP_MAX as usize;
            for tag in tags {
                let (from, _) = keys::number_range(self.volume, *tag, run[0]);
                let (_, to) = keys::number_range(self.volume, *tag, run[run.len() - 1]);
                self.overlay.base_mut().read_ahead(from, to, records_max)?;
            }
        }
        Ok(())
    }

    /// Announces lookups of `count` names in a directory. One scan of all its names replaces them
    /// where that is cheaper. No result changes.
    pub(crate) fn read_names_ahead(
        &mut self,
        ino: Ino,
        dir: &InodeRecord,
        count: usize,
    ) -> Result<(), Corruption> {
        let records_max = count * SCANNED_PER_LOOKUP;
        // The scan also passes over the tombstones of removed names, so every name ever added counts.
        if count < RUN_LENGTH_MIN || dir.next_cookie > COOKIE_FIRST + records_max as u64 {
            return Ok(());
        }
        let (from, to) = keys::number_range(self.volume, keys::Tag::Name, ino.0);
        self.overlay.base_mut().read_ahead(from, to, records_max)
    }

    /// Records that this command has set so far.
    pub(crate) fn changed(&self) -> usize {
        self.overlay.changed()
    }

    /// This command's view, for code that reads through [`View`] (queries).
    pub(crate) fn view(&self) -> &impl View {
        &self.overlay
    }

    // ---- inodes and entries

    /// The inode, or `STALE`: the caller holds an inode number, so it existed.
    pub(crate) fn inode(&self, ino: Ino) -> OpResult<InodeRecord> {
        self.name(ino)?.ok_or(OpError::Refused(FsError::Stale))
    }

    fn heeds_holds(&self) -> bool {
        self.session != SessionId::SYSTEM && self.has(Feature::MountIds)
    }

    /// Reads an inode on which the command's outcome depends.
    fn name(&self, ino: Ino) -> Result<Option<InodeRecord>, Corruption> {
        let inode: Option<InodeRecord> = self.get(&keys::inode(self.volume, ino))?;
        if let Some(inode) = &inode
            && self.heeds_holds()
        {
            let mut named = self.named.borrow_mut();
            named
                .entry(ino)
                .or_insert((inode.holder, inode.covered_by()));
        }
        Ok(inode)
    }

    /// The inode of a directory: `STALE` if it is gone, `NOT_DIRECTORY` if it is none.
    pub(crate) fn directory(&self, ino: Ino) -> OpResult<InodeRecord> {
        let inode = self.inode(ino)?;
        if inode.is_directory() {
            Ok(inode)
        } else {
            Err(FsError::NotDirectory.into())
        }
    }

    /// The inode that an entry names: its absence is a contradiction.
    pub(crate) fn named_inode(&self, ino: Ino) -> OpResult<InodeRecord> {
        self.name(ino)?.ok_or_else(|| {
            let what = format!(
                "volume {}: an entry refers to inode {ino}, which does not exist",
                self.volume
            );
            OpError::Corrupt(Corruption::Contradiction(what))
        })
    }

    /// Writes an inode; its attributes count as touched.
    pub(crate) fn put_inode(&mut self, ino: Ino, inode: &InodeRecord) -> Result<(), Corruption> {
        self.touch(ino, true, false, false);
        self.put(keys::inode(self.volume, ino), inode)
    }

    /// Whom versions name for this command.
    pub(crate) fn author(&self) -> MountId {
        self.mount.unwrap_or(MountId(self.session.0))
    }

    /// This command changes what `version` is of.
    pub(crate) fn advance(&self, version: &mut Version) {
        if self.has(Feature::ConflictChecks) {
            *version = version.next(self.author(), self.position.seq);
        }
    }

    /// The version of an inode's content, as the volume's core level has it.
    pub(crate) fn content_version(&self, inode: &InodeRecord) -> Version {
        match self.has(Feature::MountIds) {
            true => inode.content_version(),
            false => inode.version,
        }
    }

    /// This command changes an inode's content; before `data_seq` says so.
    pub(crate) fn advance_content(&self, inode: &mut InodeRecord) {
        inode.version = self.content_version(inode);
        self.advance(&mut inode.version);
    }

    pub(crate) fn entry(&self, parent: Ino, name: &[u8]) -> Result<Option<NameRecord>, Corruption> {
        // Whoever holds the directory may have changed the name.
        if self.heeds_holds() && !self.named.borrow().contains_key(&parent) {
            self.name(parent)?;
        }
        self.get(&keys::name(self.volume, parent, name))
    }

    pub(crate) fn touch(&mut self, ino: Ino, attr: bool, content: bool, xattr: bool) {
        self.touched.push(Touched::Inode {
            ino,
            attr,
            content,
            xattr,
        });
    }

    pub(crate) fn touch_entry(&mut self, parent: Ino, name: Bytes) {
        self.touched.push(Touched::Entry { parent, name });
    }

    /// Rejects a change that a mount has allowed `as_owner`, if the caller no longer is that.
    pub(crate) fn check_owner(&self, inode: &InodeRecord, as_owner: bool) -> Result<(), FsError> {
        if as_owner && self.has(Feature::OwnerChecks) && inode.uid != self.caller.uid {
            return Err(FsError::NotPermitted);
        }
        Ok(())
    }

    /// Rejects taking `inode` out of a sticky `directory`, if the mount has checked another entry.
    pub(crate) fn check_sticky(
        &self,
        directory: &InodeRecord,
        inode: &InodeRecord,
    ) -> Result<(), FsError> {
        const STICKY: u32 = 0o1000;
        if self.caller.obeys_sticky
            && self.has(Feature::OwnerChecks)
            && directory.mode & STICKY != 0
            && ![directory.uid, inode.uid].contains(&self.caller.uid)
        {
            return Err(FsError::NotPermitted);
        }
        Ok(())
    }

    /// Refuses (`READ_ONLY`) to change what belongs to a snapshot, unless the caller makes or removes snapshots, or is the system.
    pub(crate) fn changeable(&self, inode: &InodeRecord) -> Result<(), FsError> {
        // Any command may add to a keeper, behind the back of one that has read it.
        let may = self.caller.snapshot && !inode.has(v1::AttrFlag::KeepsSegments)
            || self.session == SessionId::SYSTEM;
        match inode.is_snapshot() && !may {
            true => Err(FsError::ReadOnly),
            false => Ok(()),
        }
    }

    // ---- volume

    pub(crate) fn epoch(&self) -> Epoch {
        self.position.epoch
    }

    pub(crate) fn settings(&self) -> OpResult<v1::VolumeSettings> {
        let settings: Option<SettingsRecord> = self.get(&keys::settings(self.volume))?;
        let missing = || {
            Corruption::Contradiction(format!(
                "volume {} has a head record but no settings",
                self.volume
            ))
        };
        Ok(settings.ok_or_else(missing)?.0)
    }

    /// The counters, to be read and changed in place; written at the end.
    pub(crate) fn counters(&mut self) -> Result<&mut CountersRecord, Corruption> {
        if self.counters.is_none() {
            self.counters = Some(self.get(&keys::counters(self.volume))?.unwrap_or_default());
        }
        Ok(self.counters.as_mut().expect("just set"))
    }

    /// Reports a segment without references; its record must be removed too.
    pub(crate) fn free_segment(&mut self, segment: SegmentId) {
        self.freed.push(segment);
    }
}
