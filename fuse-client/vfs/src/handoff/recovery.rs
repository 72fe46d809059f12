//! Takes over the deferred operations and the write buffer of a crashed worker.
//!
//! A new worker first only enters them into its own records. It commits nothing before the keeper
//! has those, so a crash during the recovery is like any other.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use heliofs_proto::ids::{Ino, MountId};
use heliofs_proto::v1::{FileKind, change::Op};
use meta_client::{ClientError, Session};

use super::Snapshot;
use crate::coherence::Coherence;
use crate::deferred::ahead::new_name;
use crate::deferred::log::Backlog;
use crate::fs::Fs;
use crate::journal::{self, Fact, Kind};
use crate::ledger::LostName;

/// From this feature version on, the cluster recognizes a batch that is sent again.
const CORE_LEVEL_MOUNTS: u32 = 11;

impl Snapshot {
    /// Like [`Snapshot::after_crash`], but the `operations` and the write buffer that `coherence`
    /// has inherited do not count as lost. A [`Recovery`] must follow. Sessions that are made from
    /// `template` act as the crashed worker's mount from now on.
    ///
    /// Errors: the journal cannot be trusted, so the mount must not continue.
    pub fn for_recovery(
        journal: &File,
        operations: Option<&File>,
        coherence: &Coherence,
        template: &Session,
    ) -> io::Result<Self> {
        let mut facts = journal::read(journal)?;
        facts.retain(|fact| fact.kind != Kind::Data || !coherence.has_recovered_buffer());
        let backlog = operations.map(|file| {
            let backlog = Backlog::read(file)?;
            template.act_as(MountId(backlog.mount));
            if backlog.batch.is_some() && template.settings().core_level < CORE_LEVEL_MOUNTS {
                return Err(io::Error::other(format!(
                    "a batch could take effect twice below feature version {CORE_LEVEL_MOUNTS}"
                )));
            }
            Ok(backlog)
        });
        let backlog = backlog.transpose().unwrap_or_else(|error| {
            tracing::error!(%error, "cannot recover the deferred operations; see `heliofs losses`");
            None
        });
        let mut snapshot = Self::with_backlog(facts, backlog);
        snapshot.kept_open.extend(coherence.inherited_files());
        Ok(snapshot)
    }

    fn with_backlog(mut facts: Vec<Fact>, backlog: Option<Backlog>) -> Self {
        if backlog.is_some() {
            facts.retain(|fact| !matches!(fact.kind, Kind::Operation | Kind::Replaced));
        }
        let mut kept_open = Vec::new();
        for operation in backlog.iter().flat_map(|it| &it.operations) {
            if let Some(Op::Create(create)) = &operation.change.op
                && create.kind() == FileKind::File
            {
                // It may have staged data.
                kept_open.push(create.ino);
            }
            let Some((ino, name)) = new_name(&operation.change) else {
                continue;
            };
            // The ledger has facts of this kind too, for the names that earlier crashes lost.
            let own = Fact {
                kind: Kind::Gap,
                ino,
                handle: LostName::of(ino, &name).hash,
            };
            if let Some(index) = facts.iter().position(|fact| *fact == own) {
                facts.remove(index);
            }
        }
        Self {
            needs_recovery: true,
            backlog,
            kept_open,
            ..Self::of_facts(&facts)
        }
    }
}

/// What is left to do once the keeper has this worker's records.
pub struct Recovery {
    /// It has these files open, so that they get or keep their delegations.
    session: Session,
    kept_open: Vec<u64>,
    /// The recovered work may need them, so they are returned last.
    has_reservations: bool,
}

impl Recovery {
    /// Returns `None` unless `snapshot` is from [`Snapshot::for_recovery`]. `session` has its opens.
    pub fn of(snapshot: &Snapshot, session: &Session) -> Option<Self> {
        snapshot.needs_recovery.then(|| Self {
            session: session.clone(),
            kept_open: snapshot.kept_open.clone(),
            has_reservations: snapshot.has_reservations,
        })
    }

    /// Commits the operations, and then takes over the write buffer and the `staged` records, whose
    /// files they may create. The ledger gets whatever the cluster rejects.
    ///
    /// Errors: the cluster does not respond, or the session has ended. The next worker continues.
    pub async fn finish(self, fs: &Fs, staged: Vec<PathBuf>) -> Result<(), ClientError> {
        fs.data.outbox.send_inherited().await?;
        fs.resume(staged).await?;
        for ino in self.kept_open {
            self.session.release(Ino(ino));
        }
        if self.has_reservations {
            fs.hand_off().return_reservations();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1;

    use super::*;
    use crate::deferred::log::Operation;
    use crate::fixtures::name;

    #[test]
    fn recovered_operations_leave_only_the_losses_of_earlier_crashes() {
        let [earlier, queued] = [b"old", b"new"].map(|it| LostName::of(1, it));
        let facts = [
            (Kind::Gap, 1, earlier.hash),
            (Kind::Gap, 1, queued.hash),
            (Kind::Operation, 1, 0),
            (Kind::Operation, 7, 0),
            (Kind::Writer, 7, 3),
        ];
        let facts = facts.map(|(kind, ino, handle)| Fact { kind, ino, handle });
        let mut operation = Operation::default();
        operation.change.op = Some(Op::Create(v1::Create {
            parent: 1,
            name: name("new"),
            kind: FileKind::File as i32,
            ino: 7,
            ..v1::Create::default()
        }));
        let backlog = Backlog {
            operations: vec![operation],
            ..Backlog::default()
        };
        let recovered = Snapshot::with_backlog(facts.into(), Some(backlog));
        assert_eq!((recovered.losses.len(), recovered.broken_count()), (0, 0));
        assert_eq!(recovered.gaps, [earlier]);
        assert_eq!(recovered.opens(), [7, 7]);
        let lost = Snapshot::with_backlog(facts.into(), None);
        assert_eq!((lost.losses.len(), lost.broken_count()), (2, 1));
        assert_eq!(lost.gaps, [earlier, queued]);
    }
}
