//! Changes to a directory or special file that was removed while a program has it open.
//!
//! The cluster reaps the inode at any moment, so the changes live in this mount until the kernel
//! forgets it. Extended attributes from before the removal are gone.

use bytes::Bytes;
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, FileKind};

use super::Names;
use super::xattr::SetXattrHow;
use crate::cache::nameless::Removed;
use crate::errno::{Errno, FsResult};
use crate::types::Entry;
use crate::types::{AttrChange, SetTime};

/// Bounds the memory that the extended attributes of one removed inode take.
const XATTR_BYTES_MAX: usize = 128 << 10;

impl Names {
    /// Whether the inode's changes already live in this mount.
    pub(super) fn keeps_changes(&self, ino: u64) -> bool {
        self.cx.coherence.nameless.is_changed(ino)
    }

    /// Keeps an extended attribute that the cluster has set on an inode that it is about to reap.
    pub(super) fn keep_orphans_xattr(&self, attr: v1::Attr, name: &[u8], value: Bytes) {
        if attr.nlink == 0 && attr.kind() != FileKind::File {
            let keep = |it: &mut Removed| it.xattrs.insert(Bytes::copy_from_slice(name), value);
            self.cx.coherence.nameless.change(attr, keep);
        }
    }

    /// Applies a change that the cluster cannot keep. For a regular file its ESTALE
    /// stands: the cluster keeps open files, so the caller came by a path and has to retry.
    fn change_removed(
        &self,
        ino: u64,
        change: impl FnOnce(&mut Removed) -> FsResult<()>,
    ) -> FsResult<Entry> {
        let last = self.nameless(ino).filter(|it| it.kind() != FileKind::File);
        let now = self.cx.now();
        let attr = self
            .cx
            .coherence
            .nameless
            .change(last.ok_or(Errno::STALE)?, |removed| {
                change(removed).map(|()| {
                    removed.attr.ctime = now;
                    removed.attr
                })
            })?;
        Ok(Entry {
            attr,
            at: Position::START,
            generation: self.cx.generation(),
        })
    }

    pub(super) fn set_removed_attr(&self, ino: u64, change: &AttrChange) -> FsResult<Entry> {
        let now = self.cx.now();
        let time = |to| match to {
            SetTime::Now => now,
            SetTime::At(nanos) => nanos,
        };
        self.change_removed(ino, |Removed { attr, .. }| {
            attr.mode = change.mode.unwrap_or(attr.mode);
            attr.uid = change.uid.unwrap_or(attr.uid);
            attr.gid = change.gid.unwrap_or(attr.gid);
            attr.atime = change.atime.map_or(attr.atime, time);
            attr.mtime = change.mtime.map_or(attr.mtime, time);
            Ok(())
        })
    }

    pub(super) fn set_removed_xattr(
        &self,
        ino: u64,
        name: &[u8],
        value: Bytes,
        how: SetXattrHow,
    ) -> FsResult<()> {
        let set = |Removed { xattrs, .. }: &mut Removed| {
            let others = xattrs.iter().filter(|(known, _)| *known != name);
            let used: usize = others.map(|(name, value)| name.len() + value.len()).sum();
            match xattrs.contains_key(name) {
                true if how.create_only => Err(Errno::EXIST),
                false if how.replace_only => Err(Errno::NODATA),
                _ if used + name.len() + value.len() > XATTR_BYTES_MAX => Err(Errno::NOSPC),
                _ => {
                    xattrs.insert(Bytes::copy_from_slice(name), value);
                    Ok(())
                }
            }
        };
        self.change_removed(ino, set).map(drop)
    }

    pub(super) fn remove_removed_xattr(&self, ino: u64, name: &[u8]) -> FsResult<()> {
        let remove = |it: &mut Removed| it.xattrs.remove(name).map(drop).ok_or(Errno::NODATA);
        self.change_removed(ino, remove).map(drop)
    }
}
