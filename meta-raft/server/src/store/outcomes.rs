//! Which commands in the log did not take effect.
//!
//! The log has rejected commands too, and only applying them shows that. Each node therefore notes
//! their outcomes for the readers of the changelog, until it purges their entries.

use std::collections::BTreeMap;
use std::ops::Range;

use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::v1::{self, command::Op};
use meta_core::Corruption;
use prost::Message;
use rocksdb::WriteBatch;

use super::state::{Generation, State};
use super::view::failed;
use super::{OpenError, local};

/// The outcome of the command at `position`, unless all of it took effect.
pub(super) fn of(
    command: &v1::Command,
    position: Position,
    reply: &v1::Reply,
) -> Option<v1::CommandOutcome> {
    let mut outcome = v1::CommandOutcome::default();
    let files = match &command.op {
        Some(Op::Commit(op)) => op.files.len(),
        Some(Op::CloneFiles(op)) => op.files.len(),
        _ => 0,
    };
    if reply.position != Some(position.into()) {
        outcome.repeated = true;
    } else if files > 0 && !reply.files.is_empty() {
        if reply.files.len() == files && reply.files.iter().all(|it| it.error == 0) {
            return None;
        }
        outcome.files = reply.files.iter().map(|it| it.error).collect();
    } else if reply.error != 0 {
        outcome.error = reply.error;
    } else if reply.refused != 0 {
        outcome.error = reply.refused;
        outcome.applied = Some(reply.applied).filter(|it| *it > 0);
    } else {
        return None;
    }
    outcome.seq = position.seq;
    Some(outcome)
}

/// Notes where the outcomes begin if an earlier release has applied entries to this state.
pub(super) fn skip_unrecorded(generation: &Generation, next_index: u64) -> Result<(), OpenError> {
    let Some(applied) = generation.local_get(local::APPLIED)? else {
        return Ok(());
    };
    if generation.local_get(local::OUTCOMES_TO)?.as_ref() == Some(&applied) {
        return Ok(());
    }
    let (mut batch, family) = (WriteBatch::default(), generation.local());
    batch.put_cf(family, local::OUTCOMES_FROM, next_index.to_be_bytes());
    batch.put_cf(family, local::OUTCOMES_TO, applied);
    generation.write(batch).map_err(OpenError::state)
}

/// Removes the outcomes of the log entries up to `index`.
pub(super) fn forget(
    generation: &Generation,
    batch: &mut WriteBatch,
    index: u64,
) -> Result<(), Corruption> {
    let (family, next) = (generation.local(), index.saturating_add(1));
    for record in generation.local_range(local::outcomes(0..next)) {
        batch.delete_cf(family, record.map_err(failed)?.0);
    }
    let first = first_index(generation)?.max(next);
    batch.put_cf(family, local::OUTCOMES_FROM, first.to_be_bytes());
    Ok(())
}

/// The first log entry from which all outcomes are there.
fn first_index(generation: &Generation) -> Result<u64, Corruption> {
    let found = generation
        .db
        .get_cf(generation.local(), local::OUTCOMES_FROM);
    let found = found.map_err(failed)?.map_or(Ok([0; 8]), TryInto::try_into);
    let found = found.map_err(|_| damaged(local::OUTCOMES_FROM))?;
    Ok(u64::from_be_bytes(found))
}

fn damaged(key: &[u8]) -> Corruption {
    Corruption::Record {
        key: key.to_vec(),
        why: "it cannot be decoded",
    }
}

/// The recorded outcomes of one volume in some log entries.
pub(crate) struct Outcomes {
    from_index: u64,
    by_seq: BTreeMap<u64, v1::CommandOutcome>,
}

impl Outcomes {
    /// The outcome of a command in the log entry `index`, if it is known.
    pub(crate) fn take(&mut self, index: u64, seq: u64) -> Option<v1::CommandOutcome> {
        let succeeded = v1::CommandOutcome {
            seq,
            ..v1::CommandOutcome::default()
        };
        (index >= self.from_index).then(|| self.by_seq.remove(&seq).unwrap_or(succeeded))
    }
}

impl State {
    /// The entries must have been applied.
    pub(crate) fn outcomes(
        &self,
        volume: VolumeId,
        entries: Range<u64>,
    ) -> Result<Outcomes, Corruption> {
        let generation = self.generation();
        let mut by_seq = BTreeMap::new();
        for record in generation.local_range(local::outcomes(entries)) {
            let (key, value) = record.map_err(failed)?;
            if local::volume_of_outcome(&key) == Some(volume) {
                let outcome = v1::CommandOutcome::decode(&*value).map_err(|_| damaged(&key))?;
                by_seq.insert(outcome.seq, outcome);
            }
        }
        // This is read last, because it also says what has been forgotten meanwhile.
        let from_index = first_index(&generation)?;
        Ok(Outcomes { from_index, by_seq })
    }
}
