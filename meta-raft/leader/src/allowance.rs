//! Grants sessions their allowance of inline data, on frames that are sent anyway.
//!
//! `budget` decides, and this file connects it to the streams, the records and the clock. Nothing
//! is replicated: an allowance ends with its stream, and a new leader measures what is stored.
//! `load` finds the streams that flood the log, and `gate` paces their commands.

mod budget;
mod gate;
mod load;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::tick::next_tick;
use heliofs_proto::v1::{self, change::Op as Change, command::Op};
use meta_core::{Corruption, query};
use parking_lot::Mutex;

use self::budget::{Budget, InlineData, PERIOD};
use crate::Leader;
use crate::hub::{Hub, VolumeSessions};
use crate::interest::StreamId;

/// What a leader knows of the cluster's inline data, in bytes.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct InlineUsage {
    /// The data that waits to be moved to a bucket, as of this node's last measurement as leader.
    pub stored: u64,
    /// The allowance that sessions have not spent yet.
    pub granted: u64,
    /// The allowance that sessions have spent since this node started.
    pub spent: u64,
}

/// The budget that all streams of a node share.
#[derive(Clone)]
pub(crate) struct Allowances(Arc<Mutex<Budget>>);

impl Allowances {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(Budget::new(Instant::now()))))
    }

    /// Opens the account of a stream that may write. `stored` is the volume's inline charge.
    pub(crate) fn open(
        &self,
        stream: StreamId,
        volume: &Arc<VolumeSessions>,
        is_encrypted: bool,
        stored: u64,
    ) -> Arc<Account> {
        self.0.lock().open(stream, volume.id, stored);
        Arc::new(Account {
            budget: Arc::clone(&self.0),
            stream,
            volume: Arc::clone(volume),
            is_encrypted,
        })
    }
}

impl Hub {
    /// Sets the cluster's rate of inline data while this node leads. 0 grants no allowance.
    pub fn set_inline_rate(&self, bytes_per_second: u64) {
        self.allowances().0.lock().set_rate(bytes_per_second);
    }

    /// Says whether a node's disk is nearly full. No allowance is granted while it is.
    pub fn set_disk_short(&self, is_short: bool) {
        self.allowances().0.lock().is_disk_short = is_short;
    }

    /// The figures behind the metrics of inline data.
    pub fn inline_usage(&self) -> InlineUsage {
        self.allowances().0.lock().usage()
    }
}

/// One stream's part of the budget, which is freed when this is dropped.
pub(crate) struct Account {
    budget: Arc<Mutex<Budget>>,
    stream: StreamId,
    volume: Arc<VolumeSessions>,
    is_encrypted: bool,
}

impl Account {
    /// Counts what a frame reports and the commands that it carries.
    pub(crate) fn received(&self, frame: &v1::ClientFrame) {
        let now = Instant::now();
        if frame.inline_spent != 0 {
            self.budget
                .lock()
                .report(self.stream, frame.inline_spent, now);
        }
        for request in &frame.requests {
            if let Some(v1::request::Body::Command(command)) = &request.body {
                let data = InlineData {
                    is_pipelined: command.acknowledged_below < command.sequence,
                    ..inline_data(command)
                };
                self.budget.lock().command(self.stream, data, now);
            }
        }
    }

    /// Whether the stream's commands have to pass the gate.
    pub(crate) fn is_paced(&self) -> bool {
        self.budget.lock().is_paced(self.stream)
    }

    /// The turn for commands that begin to wait now.
    pub(crate) fn next_turn(&self) -> u64 {
        self.budget.lock().gate.next_turn()
    }

    /// Passes the gate, or returns the least time until the `awaited` turn.
    pub(crate) fn enter(&self, awaited: u64) -> Result<Arc<Turn>, Duration> {
        let number = self.budget.lock().gate.enter(awaited, Instant::now())?;
        let budget = Arc::clone(&self.budget);
        Ok(Arc::new(Turn { budget, number }))
    }

    /// Adds the current allowance to a welcome, a pong or the reply to a command.
    pub(crate) fn grant(&self, frame: &mut v1::ServerFrame) {
        let is_reply = |it: &v1::Response| matches!(it.body, Some(v1::response::Body::Reply(_)));
        if let Some(welcome) = &mut frame.welcome {
            welcome.inline_limit = Some(self.limit());
        } else if frame.responses.iter().any(is_reply) {
            self.budget.lock().replied(self.stream);
            frame.inline_limit = Some(self.limit());
        } else if frame.pong != 0 {
            frame.inline_limit = Some(self.limit());
        }
    }

    fn limit(&self) -> u64 {
        let is_withheld = self.is_encrypted && !self.volume.older_sessions.lock().is_empty();
        self.budget
            .lock()
            .grant(self.stream, is_withheld, Instant::now())
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.budget.lock().close(self.stream);
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Account").field(&self.stream).finish()
    }
}

/// A stream's part in a turn of the gate. Its commands share this until they have been applied.
pub(crate) struct Turn {
    budget: Arc<Mutex<Budget>>,
    number: u64,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.budget.lock().gate.leave(self.number, Instant::now());
    }
}

/// How many of a stream's waiting commands pass in one turn. It is at least one, if any waits.
pub(crate) fn turn_length<'a>(commands: impl Iterator<Item = &'a v1::Command>) -> usize {
    gate::fitting(commands.map(|command| {
        match &command.op {
            // The command is small, but each node reads and deletes all the data that it moves.
            Some(Op::Relocate(op)) => op
                .inline
                .iter()
                .map(|it| it.length)
                .fold(0, u64::saturating_add),
            _ => inline_data(command).bytes,
        }
    }))
}

fn inline_data(command: &v1::Command) -> InlineData {
    let mut data = InlineData::default();
    let mut add = |extents: &[v1::Extent]| {
        let bytes: u64 = extents.iter().map(|it| it.inline_bytes.len() as u64).sum();
        data.files += u64::from(bytes > 0);
        data.bytes += bytes;
        data.needs_allowance |= extents.iter().any(|it| it.inline_charge() > 0);
    };
    match &command.op {
        Some(Op::Commit(commit)) => commit.files.iter().for_each(|file| add(&file.extents)),
        Some(Op::Put(put)) => add(&put.extents),
        Some(Op::Batch(batch)) => {
            for change in &batch.changes {
                if let Some(Change::Commit(file)) = &change.op {
                    add(&file.extents);
                }
            }
        }
        _ => {}
    }
    data
}

/// Measures the stored inline data in each period, until dropped. Damage stops the node.
pub(crate) async fn run(leader: Arc<Leader>) {
    loop {
        if let Err(corruption) = measure(&leader) {
            leader
                .damage
                .report("a volume's inline charge", &corruption);
        }
        next_tick(PERIOD).await;
    }
}

fn measure(leader: &Leader) -> Result<(), Corruption> {
    let mut stored = BTreeMap::new();
    for volume in leader.hub.volumes() {
        let charge = leader
            .records()
            .snapshot_view(|view| query::inline_charge(view, volume.id))?;
        stored.insert(volume.id, charge);
        let soft = volume.soft();
        volume.older_sessions.lock().retain(|it| soft.knows(*it));
    }
    leader
        .hub
        .allowances()
        .0
        .lock()
        .end_period(&stored, Instant::now());
    Ok(())
}
