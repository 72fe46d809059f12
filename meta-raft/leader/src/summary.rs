//! Counts what lies below a directory, a page at a time, so that nobody waits behind it.

use std::collections::HashSet;

use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, FileKind, response::Body};
use meta_core::query::{self, QueryError};
use meta_core::{Corruption, View};

use crate::Records;

/// Entries looked at before others get the thread.
const ENTRIES_PER_TURN: usize = 256;

/// Walks and answers; `STALE` when the inode is gone.
pub(crate) async fn walk(
    records: &dyn Records,
    volume: VolumeId,
    ino: u64,
) -> Result<Body, QueryError> {
    let attr = records.snapshot_view(|view| query::get_attr(view, volume, Ino(ino)))?;
    let mut count = Count::default();
    count.add(Ino(ino), attr.kind(), attr.size, attr.allocated);
    while records.snapshot_view(|view| count.turn(view, volume))? {
        tokio::task::yield_now().await;
    }
    Ok(Body::Summary(count.reply))
}

#[derive(Default)]
struct Count {
    reply: v1::SummaryReply,
    /// Directories to go through, with the cookie of the last entry seen.
    open: Vec<(Ino, u64)>,
    /// Files with several names that were counted.
    linked: HashSet<Ino>,
}

impl Count {
    /// `false`: nothing is left.
    fn turn(&mut self, view: &impl View, volume: VolumeId) -> Result<bool, Corruption> {
        let Some((dir, after)) = self.open.pop() else {
            return Ok(false);
        };
        let children = query::children(view, volume, dir, after, ENTRIES_PER_TURN)?;
        if let Some(last) = children.last()
            && children.len() == ENTRIES_PER_TURN
        {
            self.open.push((dir, last.cookie));
        }
        for child in children {
            let has_other_names = child.kind != FileKind::Directory && child.nlink > 1;
            if !has_other_names || self.linked.insert(child.ino) {
                self.add(child.ino, child.kind, child.size, child.allocated);
            }
        }
        Ok(true)
    }

    fn add(&mut self, ino: Ino, kind: FileKind, size: u64, allocated: u64) {
        if kind == FileKind::Directory {
            self.reply.directories += 1;
            self.open.push((ino, 0));
        } else {
            self.reply.files += 1;
            self.reply.file_bytes = self.reply.file_bytes.saturating_add(size);
        }
        self.reply.size_bytes = self.reply.size_bytes.saturating_add(size);
        self.reply.allocated_bytes = self.reply.allocated_bytes.saturating_add(allocated);
    }
}
