//! Recalls the delegations below a directory before another session renames, removes or counts it.
//!
//! The rename publishes every file below the directory, so what other mounts have closed there must
//! commit first. The core cannot enforce this, because the command does not name those files.

use std::collections::HashSet;
use std::time::Duration;

use heliofs_proto::ids::{ALL_DIRECTORIES, ALL_HOLDS, Ino, Position};
use heliofs_proto::v1::{self, FileKind, Grant, QuotaKind, command::Op};
use meta_core::query;
use meta_core::{Corruption, View};

use super::holds::Wanted;
use super::{SessionStream, all_returned};
use crate::delegations::trees::{Delegation, Trees, Whose, found, walk};
use crate::{Failed, reads};

/// How long a command may occupy its session's window before the session is told to ask again. A
/// healthy mount flushes its closed files in about a second.
pub(super) const RECALL_WAIT: Duration = Duration::from_secs(3);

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
        let mut moved = records.snapshot_view(|view| self.moved(view, rename))?;
        moved.retain(|attr| attr.kind() == FileKind::Directory);
        let tops: Vec<u64> = moved.iter().map(|attr| attr.ino).collect();
        if tops.is_empty() {
            return Ok(Vec::new());
        }
        // A mount that returns a directory reveals all files that it has created or opened, so two
        // passes find whatever was closed before the rename began. More could starve the rename.
        for _ in 0..2 {
            let walked = records.snapshot_view(|view| walk(view, self.volume.id, &tops))?;
            let is_walked = walked.is_some();
            let inos = match walked {
                Some(inos) => inos,
                None => {
                    wanted.add(ALL_DIRECTORIES);
                    self.recall_trees(&tops, ALL_DIRECTORIES).await?;
                    let mut inos = records.snapshot_view(|view| self.open_below(view, &tops))?;
                    let indexed = self
                        .volume
                        .delegations(Whose::AllBut(self.session), &tops, |it| it.stands)
                        .await?;
                    inos.extend(indexed.iter().map(|it| it.ino));
                    inos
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

    /// Recalls `all` from the other sessions that have such a delegation in the trees at `tops`.
    pub(super) async fn recall_trees(&self, tops: &[u64], all: u64) -> Result<(), Failed> {
        let (volume, session) = (&self.volume, self.session);
        if !volume.soft().has_other_holders(session) {
            return Ok(());
        }
        let matters: fn(&Delegation) -> bool = if all == ALL_HOLDS {
            |it| it.stands
        } else {
            |it| it.stands && it.is_directory
        };
        let held = volume
            .delegations(Whose::AllBut(session), tops, matters)
            .await?;
        let holders: HashSet<u64> = held.iter().map(|it| it.session).collect();
        let waits = volume
            .soft()
            .recalling()
            .recall_from(session, all, |it| holders.contains(&it));
        let waits = Vec::from_iter(waits.into_iter().map(|it| it.1));
        all_returned(waits, &self.outbox).await
    }

    /// The tree in which a command concerns directories that it does not name.
    pub(super) fn tree_of(&self, command: &v1::Command) -> Result<Option<u64>, Corruption> {
        Ok(match &command.op {
            Some(Op::QuotaSet(op)) if op.kind() == QuotaKind::Directory => Some(op.id),
            Some(Op::QuotaSet(_)) => Some(Ino::ROOT.0),
            Some(Op::RemoveTree(op)) => {
                let (volume, parent) = (self.volume.id, Ino(op.parent));
                let lookup = |view: &&dyn View| query::lookup(view, volume, parent, &op.name);
                let top = found(self.leader.records().snapshot_view(lookup))?;
                Some(top.map_or(op.parent, |attr| attr.ino))
            }
            _ => None,
        })
    }

    /// What `rename` gives a new name.
    pub(super) fn moved(
        &self,
        view: &impl View,
        rename: &v1::Rename,
    ) -> Result<Vec<v1::Attr>, Corruption> {
        let volume = self.volume.id;
        let other = rename
            .exchange
            .then_some((rename.new_parent, &rename.new_name));
        let mut moved = Vec::new();
        for (parent, name) in [(rename.parent, &rename.name)].into_iter().chain(other) {
            let Some(attr) = found(query::lookup(view, volume, Ino(parent), name))? else {
                continue;
            };
            // A token for one directory must not recall anything outside it.
            let limit = self.rights.directory;
            if limit.is_none() || limit == found(query::enclosure(view, volume, Ino(attr.ino)))? {
                moved.push(attr);
            }
        }
        Ok(moved)
    }

    /// The files in these trees that sessions without an index have open and whose records name a
    /// holder. Outside delegated directories, a file stays open until it has been flushed.
    fn open_below(&self, view: &impl View, tops: &[u64]) -> Result<Vec<u64>, Corruption> {
        let open = self.volume.soft().open_in_unindexed(self.session);
        let (mut trees, mut below) = (Trees::new(self.volume.id, tops), Vec::new());
        for ino in open {
            let attr = found(query::get_attr(view, self.volume.id, Ino(ino)))?;
            if attr.is_some_and(|attr| attr.held) && trees.find(view, ino)?.is_some() {
                below.push(ino);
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
