//! Reaps orphans that nobody has open, a bounded number in each turn of a volume.

use std::time::{Duration, Instant};

use futures::future::join_all;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::limits::INODES_PER_COMMAND;
use meta_core::{Corruption, query};

use super::work::{COMMANDS_AT_ONCE, Turn};
use crate::reads;

/// Orphans of one turn below feature version 15, where each needs a command of its own.
const SINGLE_REAPS_AT_ONCE: usize = 16;

/// Orphan records that one step of a search looks at.
const PAGE: usize = 512;

/// A search reads its page again after this time, since the volume may have been destroyed.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// The orphans of one turn. Nobody can open them any more.
#[derive(Default)]
pub(super) struct Reaping {
    inos: Vec<u64>,
    /// `None`: nothing is to be reaped or searched for in this turn.
    per_command: Option<usize>,
    /// The turn is full, so further orphans may be waiting.
    pub(super) is_behind: bool,
}

impl Reaping {
    pub(super) fn begin(turn: &Turn<'_>) -> Result<Self, Corruption> {
        let settings = turn
            .leader
            .records()
            .snapshot_view(|view| query::settings(view, turn.volume.id))?;
        let (commands, per_command) = match settings {
            Some(it) if it.has(Feature::BulkOperations) => (COMMANDS_AT_ONCE, INODES_PER_COMMAND),
            _ => (SINGLE_REAPS_AT_ONCE, 1),
        };
        let (mut soft, now) = (turn.volume.soft(), Instant::now());
        if soft.rests(now) {
            // The expiry driver wakes us when the rest is over.
            return Ok(Self::default());
        }
        let inos = soft.begin_reaps(commands * per_command, now);
        Ok(Self {
            is_behind: inos.len() == commands * per_command,
            per_command: Some(per_command),
            inos,
        })
    }

    /// Returns whether another turn is needed.
    pub(super) async fn run(&self, turn: &Turn<'_>) -> Result<bool, Corruption> {
        let Some(per_command) = self.per_command else {
            return Ok(false);
        };
        let commands = self.inos.chunks(per_command);
        let finished = join_all(commands.map(|inos| reap(turn, inos))).await;
        Ok(self.is_behind || search(turn).await? || finished.contains(&false))
    }
}

/// Reads the next page of a search for orphans, and returns whether there is such a search.
async fn search(turn: &Turn<'_>) -> Result<bool, Corruption> {
    let volume = turn.volume;
    let Some(after) = volume.soft().orphan_search() else {
        return Ok(false);
    };
    let (page, position) = turn.leader.records().snapshot_view(|view| {
        let page = query::orphans(view, volume.id, Ino(after), PAGE)?;
        Ok::<_, Corruption>((page, reads::position(view, volume.id)?))
    })?;
    // The record of a new unnamed file is visible before its creator's open is registered.
    if let Some(position) = position {
        let caught_up = volume.until_seen(position);
        if tokio::time::timeout(CATCH_UP_MAX, caught_up).await.is_err() {
            return Ok(true);
        }
    }
    let more = page.len() == PAGE;
    let inos = page.into_iter().map(|(ino, _)| ino.0);
    volume.soft().orphans_found(inos, more);
    Ok(true)
}

/// Proposes one command, and returns whether it has finished all of `inos`.
async fn reap(turn: &Turn<'_>, inos: &[u64]) -> bool {
    let finished = if let [ino] = *inos {
        let op = Op::Reap(v1::Reap { ino });
        // An unnamed file may be linked before the reap is applied.
        let reply = turn.propose(op, &[FsError::Invalid]).await;
        usize::from(reply.is_some_and(|it| it.done || it.error() == FsError::Invalid))
    } else {
        let op = Op::ReapMany(v1::ReapMany {
            inos: inos.to_vec(),
        });
        turn.propose(op, &[])
            .await
            .map_or(0, |it| it.applied as usize)
    };
    let (finished, left) = inos.split_at(finished);
    let mut soft = turn.volume.soft();
    for ino in finished {
        soft.end_reap(*ino);
    }
    for ino in left {
        // It stays unopenable: part of it may be gone.
        soft.reap_again(*ino);
    }
    left.is_empty()
}
