//! Reads: what clients and drivers ask without changing anything. Every answer is bounded.
//!
//! - [`volume`]: head, settings, usage, sessions, segments
//! - [`inode`]: attributes, symlinks, extended attributes
//! - [`dir`]: lookups, listings, walks, children for summaries
//! - [`segments`]: for gc, fsck and compaction
//! - [`data`]: which extents hold a range of a file; `inline`: which wait to be moved to segments
//! - [`deferring`]: who may answer changes ahead, and where
//! - [`objects`]: files by keys, in their order
//! - [`quota`]: quotas, and the room that they leave
//! - [`work`]: what drivers still have to finish

pub mod data;
pub mod deferring;
pub mod dir;
mod inline;
pub mod inode;
mod moved;
pub mod objects;
pub mod quota;
pub mod segments;
pub mod space;
pub mod volume;
pub mod work;

pub use data::{get_extents, inline_charge};
pub use deferring::{holds, may_defer, passed_over};
pub use dir::{Child, children, lookup, read_dir, walk, walk_below};
pub use inline::{find_inline, list_inline, read_inline};
pub use inode::{enclosure, get_attr, get_version, get_xattr, list_xattr, read_link};
pub use moved::{displacing_segments, replacing_segments};
pub use objects::{Listed, find, list_keys};
pub use quota::{quota_room, quotas};
pub use segments::{Claim, Placed, claim, extents_of, segments};
pub use space::scope;
pub use volume::{
    abandoned_at, counters, head, other_epoch, retention, segment, sessions, settings,
    stat_enclosure, stat_fs,
};
pub use work::{Intent, erases, intents, orphans, quota_walks};

use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, VolumeId};

use crate::change::Corruption;
use crate::keys;
use crate::records::{InodeRecord, Record};
use crate::view::View;

/// Why a query has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// A verdict for the caller.
    #[error("rejected: {0:?}")]
    Refused(FsError),
    /// The records are damaged: the node must stop.
    #[error(transparent)]
    Corrupt(#[from] Corruption),
}

impl From<FsError> for QueryError {
    fn from(error: FsError) -> Self {
        Self::Refused(error)
    }
}

/// Most entries, names or ids in one answer, whatever the caller asks for.
pub const PAGE_MAX: usize = 4096;

fn get<R: Record>(view: &impl View, key: &[u8]) -> Result<Option<R>, Corruption> {
    view.get(key)?
        .map(|value| R::decode(key, &value))
        .transpose()
}

/// The inode, or `STALE`.
fn inode_record(view: &impl View, volume: VolumeId, ino: Ino) -> Result<InodeRecord, QueryError> {
    get(view, &keys::inode(volume, ino))?.ok_or(QueryError::Refused(FsError::Stale))
}

/// The inode of a directory: `STALE` if it is gone, `NOT_DIRECTORY` if it is none.
fn directory(view: &impl View, volume: VolumeId, ino: Ino) -> Result<InodeRecord, QueryError> {
    let inode = inode_record(view, volume, ino)?;
    if inode.is_directory() {
        Ok(inode)
    } else {
        Err(FsError::NotDirectory.into())
    }
}

/// The inode that a record names: its absence is a contradiction.
fn named_inode(view: &impl View, volume: VolumeId, ino: Ino) -> Result<InodeRecord, Corruption> {
    get(view, &keys::inode(volume, ino))?.ok_or_else(|| {
        Corruption::Contradiction(format!(
            "volume {volume}: a record refers to inode {ino}, which does not exist"
        ))
    })
}

/// A number of a key that a scan returned.
fn key_number(key: &[u8], index: usize) -> Result<u64, Corruption> {
    keys::number(key, index).ok_or_else(|| Corruption::Record {
        key: key.to_vec(),
        why: "key is too short",
    })
}
