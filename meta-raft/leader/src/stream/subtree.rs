//! Recalls the delegations below a directory before another session renames it.
//!
//! The rename publishes every file below the directory, so what other mounts have closed there must
//! commit first. The core cannot enforce this, because the command does not name those files.

use std::collections::HashSet;
use std::time::Duration;

use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1::{self, FileKind, Grant};
use meta_core::query::{self, QueryError};
use meta_core::{Corruption, View};

use super::holds::Wanted;
use super::{SessionStream, all_returned};
use crate::{Failed, reads};

/// A tree with more entries is not walked, since that would take more than a few milliseconds.
const WALK_ENTRIES_MAX: usize = 2048;

/// How long a rename may occupy its session's window before the session is told to ask again. A
/// healthy mount flushes its closed files in about a second.
const RECALL_WAIT: Duration = Duration::from_secs(3);

/// Turns a verdict into `None`. The core judges the rename itself.
fn found<T>(result: Result<T, QueryError>) -> Result<Option<T>, Corruption> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(QueryError::Refused(_)) => Ok(None),
        Err(QueryError::Corrupt(corruption)) => Err(corruption),
    }
}

impl SessionStream {
    /// Waits until other sessions have returned their delegations below what `rename` moves.
    /// Returns those that it has stopped waiting for, which it does only if the session asks again.
    pub(super) async fn recall_below(
        &self,
        rename: &v1::Rename,
        wanted: &mut Wanted,
    ) -> Result<Vec<Grant>, Failed> {
        let records = self.leader.records();
        if !self.volume.soft().has_other_holders(self.session) {
            return Ok(Vec::new());
        }
        let tops = records.snapshot_view(|view| self.moved_directories(view, rename))?;
        if tops.is_empty() {
            return Ok(Vec::new());
        }
        // A mount that returns a directory reveals all files that it has created or opened, so two
        // passes find whatever was closed before the rename began. More could starve the rename.
        for _ in 0..2 {
            let walked = records.snapshot_view(|view| self.walk(view, &tops))?;
            let is_walked = walked.is_some();
            let inos = match walked {
                Some(inos) => inos,
                None => {
                    // Outside delegated directories, a file stays open until it has been flushed.
                    all_returned(wanted.recall_directories(), &self.outbox).await?;
                    records.snapshot_view(|view| self.open_below(view, &tops))?
                }
            };
            let (held, at) = records.snapshot_view(|view| self.held_by_others(view, &inos))?;
            let returned = all_returned(wanted.recall(&held, at), &self.outbox);
            tokio::select! {
                biased;
                returned = returned => returned?,
                () = tokio::time::sleep(RECALL_WAIT), if self.asks_again => return Ok(held),
            }
            if inos.is_empty() || !is_walked {
                break;
            }
        }
        Ok(Vec::new())
    }

    fn moved_directories(
        &self,
        view: &impl View,
        rename: &v1::Rename,
    ) -> Result<Vec<u64>, Corruption> {
        let volume = self.volume.id;
        let other = rename
            .exchange
            .then_some((rename.new_parent, &rename.new_name));
        let mut tops = Vec::new();
        for (parent, name) in [(rename.parent, &rename.name)].into_iter().chain(other) {
            let attr = found(query::lookup(view, volume, Ino(parent), name))?;
            let Some(attr) = attr.filter(|attr| attr.kind() == FileKind::Directory) else {
                continue;
            };
            // A token for one directory must not recall anything outside it.
            let limit = self.rights.directory;
            if limit.is_none() || limit == found(query::enclosure(view, volume, Ino(attr.ino)))? {
                tops.push(attr.ino);
            }
        }
        Ok(tops)
    }

    /// The inodes in these trees whose records name a holder, or `None` if the trees are too large.
    fn walk(&self, view: &impl View, tops: &[u64]) -> Result<Option<Vec<u64>>, Corruption> {
        let (mut directories, mut held, mut left) = (tops.to_vec(), Vec::new(), WALK_ENTRIES_MAX);
        while let Some(ino) = directories.pop() {
            let page = query::read_dir(view, self.volume.id, Ino(ino), 0, left as u32, true);
            let Some(page) = found(page)? else { continue };
            left -= page.entries.len();
            if !page.end || left == 0 {
                return Ok(None);
            }
            held.extend(page.dir.filter(|dir| dir.held).map(|dir| dir.ino));
            for attr in page.entries.iter().filter_map(|entry| entry.attr) {
                if attr.kind() == FileKind::Directory {
                    directories.push(attr.ino);
                } else if attr.held {
                    held.push(attr.ino);
                }
            }
        }
        Ok(Some(held))
    }

    /// The files in these trees that other sessions have open and whose records name a holder.
    fn open_below(&self, view: &impl View, tops: &[u64]) -> Result<Vec<u64>, Corruption> {
        let attr_of = |ino| found(query::get_attr(view, self.volume.id, Ino(ino)));
        let open = self.volume.soft().open_in_other_sessions(self.session);
        let (mut below, mut outside) = (Vec::new(), HashSet::new());
        for ino in open {
            let Some(file) = attr_of(ino)?.filter(|attr| attr.held && attr.nlink > 0) else {
                continue;
            };
            let (mut at, mut path) = (file.parent, HashSet::new());
            while !tops.contains(&at) && !outside.contains(&at) && path.insert(at) {
                at = attr_of(at)?.map_or(at, |attr| attr.parent);
            }
            match tops.contains(&at) {
                true => below.push(ino),
                false => outside.extend(path),
            }
        }
        Ok(below)
    }

    fn held_by_others(
        &self,
        view: &impl View,
        inos: &[u64],
    ) -> Result<(Vec<Grant>, Position), Corruption> {
        let mut held = Vec::new();
        for ino in inos {
            let [own, _] = query::holds(view, self.volume.id, Ino(*ino))?;
            held.extend(own.filter(|hold| hold.session != self.session));
        }
        Ok((
            held,
            reads::position(view, self.volume.id)?.unwrap_or_default(),
        ))
    }
}
