//! Inodes.

use bytes::Bytes;
use heliofs_proto::ids::{Ino, MountId, SessionId, UnixNanos};
use heliofs_proto::v1::{self, FileKind};

use super::{Record, Version, kind};
use crate::change::Corruption;
use crate::codec::{Reader, Writer};

/// What stat shows, and what the core keeps beside it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InodeRecord {
    /// File, directory, …; never changes.
    pub kind: FileKind,
    /// 0..=0o7777.
    pub mode: u32,
    /// Names; a directory: 2 + its subdirectories.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Bytes; a directory: the sum of the lengths of its names; a symlink: the length of its target.
    pub size: u64,
    /// Bytes of its extents.
    pub allocated: u64,
    /// Last read.
    pub atime: UnixNanos,
    /// Last change of content or entries.
    pub mtime: UnixNanos,
    /// Last change of anything.
    pub ctime: UnixNanos,
    /// Creation.
    pub btime: UnixNanos,
    /// makedev, 0 unless a device.
    pub rdev: u32,
    /// seq of the command that last changed the content.
    pub data_seq: u64,
    /// The directory that holds it; of a file with several names, the last one it was given or looked up by a command.
    pub parent: Ino,
    /// `AttrFlag` bits. Bits 23 to 31 count the blocks that its extended attributes are charged.
    pub flags: u32,
    /// Cookie of the next entry (directories). A file in a snapshot keeps the inode number of its
    /// original here, which the tools of every release preserve in a dump.
    pub next_cookie: u64,
    /// Erased ranges that are not worked off yet: readers of extents must look at them.
    pub erases: u32,
    /// The directory whose quota it is charged to, as it was made or moved below it; 0: none. [`SNAPSHOT`]: it is part of a
    /// snapshot, which is charged to nobody.
    pub quota: Ino,
    /// The enclosure that it belongs to, as it was made in it; that directory belongs to itself. 0: none. Never changes.
    pub enclosure: Ino,
    /// Of its data, length and mtime; of a directory's names.
    pub version: Version,
    /// Of its mode, owner, extended attributes, and an access time that was set.
    pub attr_version: Version,
    /// Who may answer changes of it before they are here. Whether that still counts: [`crate::query::holds`].
    pub holder: Option<Holder>,
}

/// See [`InodeRecord::holder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Who.
    pub session: SessionId,
    /// The seq at which it was granted.
    pub grant: u64,
}

/// In [`InodeRecord::quota`]: part of a snapshot. No inode has this number.
pub const SNAPSHOT: Ino = Ino(u64::MAX);

/// The charge is part of the flags so that the tools of every release keep it in a dump, together
/// with the usage of the quotas.
const XATTR_BLOCKS_SHIFT: u32 = 23;

/// Only whole blocks are charged, so labels, ETags and ordinary ACLs are free.
const XATTR_BLOCK_BYTES: u64 = 4096;

impl InodeRecord {
    /// The holder in a stored inode. Most have a version without one, and are not decoded.
    pub(crate) fn decode_holder(key: &[u8], value: &Bytes) -> Result<Option<Holder>, Corruption> {
        if matches!(value.first(), Some(1..=4)) {
            return Ok(None);
        }
        Ok(Self::decode(key, value)?.holder)
    }

    /// The `AttrFlag` bits alone.
    pub(crate) fn attr_flags(&self) -> u32 {
        self.flags & ((1 << XATTR_BLOCKS_SHIFT) - 1)
    }

    /// The bytes that quotas are charged for its extended attributes.
    pub(crate) fn xattr_charge(&self) -> u64 {
        u64::from(self.flags >> XATTR_BLOCKS_SHIFT) * XATTR_BLOCK_BYTES
    }

    /// Rounds down to whole blocks.
    pub(crate) fn set_xattr_charge(&mut self, bytes: u64) {
        let blocks = (bytes / XATTR_BLOCK_BYTES).min(u64::from(u32::MAX >> XATTR_BLOCKS_SHIFT));
        self.flags = self.attr_flags() | ((blocks as u32) << XATTR_BLOCKS_SHIFT);
    }

    /// The bytes that quotas are charged for it.
    pub(crate) fn charged_bytes(&self) -> u64 {
        self.allocated + self.xattr_charge()
    }

    /// Whether it is a directory.
    pub fn is_directory(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Whether all bits of `flag` are set.
    pub fn has(&self, flag: v1::AttrFlag) -> bool {
        self.flags & flag as u32 != 0
    }

    /// Whether it is part of a snapshot: nobody changes it, and it is charged to nobody.
    pub fn is_snapshot(&self) -> bool {
        self.quota == SNAPSHOT
    }

    /// Records that it has got a name in `parent`.
    pub(crate) fn name_in(&mut self, parent: Ino) {
        self.parent = parent;
        self.flags &= !(v1::AttrFlag::Trashed as u32);
    }

    /// The link count that programs see.
    pub(crate) fn links(&self) -> u32 {
        if self.has(v1::AttrFlag::Shared) {
            self.nlink.min(1)
        } else {
            self.nlink
        }
    }

    /// Whether its content or its attributes have changed after `seq`.
    pub(crate) fn has_changed_since(&self, seq: u64) -> bool {
        let last = self.version.0.seq.max(self.attr_version.0.seq);
        self.data_seq.max(last) > seq
    }

    /// Says that this file of a snapshot equals `original` as that is at this file's `data_seq`.
    pub(crate) fn set_original(&mut self, original: Option<Ino>) {
        self.next_cookie = original.map_or(0, |it| it.0);
    }

    /// Whether it is a file of a snapshot that still equals `original`, whose number is `ino`.
    pub(crate) fn is_snapshot_of(&self, ino: Ino, original: &Self) -> bool {
        let shown = |it: &Self| (it.kind, it.mode, it.uid, it.gid, it.size, it.mtime);
        self.is_snapshot()
            && !self.is_directory()
            && self.next_cookie == ino.0
            && !original.has_changed_since(self.data_seq)
            && shown(self) == shown(original)
    }

    /// The enclosure that names of this inode, `ino`, lie in; 0: none. An enclosure's own name lies outside.
    pub fn named_within(&self, ino: Ino) -> Ino {
        match self.enclosure == ino {
            true => Ino(0),
            false => self.enclosure,
        }
    }

    /// [`InodeRecord::version`]. A file without one was last written by somebody unknown.
    pub fn content_version(&self) -> Version {
        match self.kind == FileKind::File && self.version == Version::default() {
            true => self.version.next(MountId::default(), self.data_seq),
            false => self.version,
        }
    }

    /// The directory whose hold covers it, if it can have one. The root is never held.
    pub fn covered_by(&self) -> Option<Ino> {
        (!self.is_directory() && self.nlink == 1 && self.parent != Ino::ROOT).then_some(self.parent)
    }

    /// As clients see it.
    pub fn attr(&self, ino: Ino) -> v1::Attr {
        v1::Attr {
            ino: ino.0,
            kind: self.kind as i32,
            mode: self.mode,
            nlink: self.links(),
            uid: self.uid,
            gid: self.gid,
            size: self.size,
            allocated: self.allocated,
            atime: self.atime.0,
            mtime: self.mtime.0,
            ctime: self.ctime.0,
            btime: self.btime.0,
            rdev: self.rdev,
            data_seq: self.data_seq,
            parent: self.parent.0,
            held: self.holder.is_some(),
            flags: match self.is_snapshot() {
                true => {
                    self.attr_flags() & !(v1::AttrFlag::Shared as u32)
                        | v1::AttrFlag::Snapshot as u32
                }
                false => self.attr_flags(),
            },
        }
    }
}

impl Record for InodeRecord {
    fn encode(&self) -> Bytes {
        // Later versions only where they say more: what was written under an earlier core level stays as it is.
        let version = match (self.quota, self.enclosure) {
            _ if self.holder.is_some() => 5,
            _ if [self.version, self.attr_version] != [Version::default(); 2] => 4,
            (Ino(0), Ino(0)) => 1,
            (_, Ino(0)) => 2,
            _ => 3,
        };
        let mut w = Writer::record(version);
        w.u8(self.kind as u8)
            .varint(self.mode.into())
            .varint(self.nlink.into())
            .varint(self.uid.into())
            .varint(self.gid.into())
            .varint(self.size)
            .varint(self.allocated)
            .i64(self.atime.0)
            .i64(self.mtime.0)
            .i64(self.ctime.0)
            .i64(self.btime.0)
            .varint(self.rdev.into())
            .varint(self.data_seq)
            .varint(self.parent.0)
            .varint(self.flags.into())
            .varint(self.next_cookie)
            .varint(self.erases.into());
        if version >= 2 {
            w.varint(self.quota.0);
        }
        if version >= 3 {
            w.varint(self.enclosure.0);
        }
        if version >= 4 {
            self.version.write(&mut w);
            self.attr_version.write(&mut w);
        }
        if let Some(holder) = self.holder {
            w.varint(holder.session.0).varint(holder.grant);
        }
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let (version, mut r) = Reader::record_up_to(key, value, 5)?;
        let byte = r.u8()?;
        let mut record = Self {
            kind: kind(&r, byte)?,
            mode: r.varint32()?,
            nlink: r.varint32()?,
            uid: r.varint32()?,
            gid: r.varint32()?,
            size: r.varint()?,
            allocated: r.varint()?,
            atime: UnixNanos(r.i64()?),
            mtime: UnixNanos(r.i64()?),
            ctime: UnixNanos(r.i64()?),
            btime: UnixNanos(r.i64()?),
            rdev: r.varint32()?,
            data_seq: r.varint()?,
            parent: Ino(r.varint()?),
            flags: r.varint32()?,
            next_cookie: r.varint()?,
            erases: r.varint32()?,
            quota: Ino(if version >= 2 { r.varint()? } else { 0 }),
            enclosure: Ino(if version >= 3 { r.varint()? } else { 0 }),
            version: Version::default(),
            attr_version: Version::default(),
            holder: None,
        };
        if version >= 4 {
            record.version = Version::read(&mut r)?;
            record.attr_version = Version::read(&mut r)?;
        }
        if version >= 5 {
            let (session, grant) = (SessionId(r.varint()?), r.varint()?);
            record.holder = Some(Holder { session, grant });
        }
        r.end()?;
        Ok(record)
    }
}
