//! A worker's arena for closed data, and the files that it has inherited from a crashed worker.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::{Arc, OnceLock};

use heliofs_proto::v1;
use parking_lot::Mutex;

use super::kept::Kept;
use super::kept::arena::{self, Arena, ClosedFile};
use crate::journal::{Journal, Kind, Mark};

/// A file that is not taken over yet. It is already safe against another crash.
#[derive(Debug)]
pub(crate) struct Inherited {
    /// It is dropped first, because a mark without a copy counts as a loss.
    _mark: Mark,
    kept: Kept,
    pub(crate) file: ClosedFile,
}

impl Inherited {
    /// The caller has marked the file in the journal.
    pub(crate) fn into_kept(self) -> Kept {
        self.kept
    }
}

/// See the module. The default keeps nothing.
#[derive(Debug, Default)]
pub(crate) struct ClosedData {
    arena: OnceLock<Arc<Arena>>,
    pub(crate) inherited: Mutex<BTreeMap<u64, Inherited>>,
    /// The crashed worker's queued commits that have taken effect, until its records are read.
    pub(crate) committed: Mutex<BTreeMap<u64, v1::FileCommit>>,
}

impl ClosedData {
    /// Creates an arena of `bytes` with the content of the `previous` one, and returns its file.
    /// Whatever cannot be copied is left to the previous journal, which reports it as lost.
    pub(crate) fn start(
        &self,
        bytes: u64,
        previous: Option<&File>,
        journal: &Journal,
    ) -> io::Result<File> {
        let (arena, shared) = Arena::create(bytes)?;
        let arena = self.arena.get_or_init(|| arena);
        if let Some(previous) = previous
            && let Err(error) = self.inherit(arena, previous, journal)
        {
            tracing::error!(%error, "cannot recover the data of closed files; see `heliofs losses`");
        }
        Ok(shared)
    }

    fn inherit(&self, arena: &Arc<Arena>, previous: &File, journal: &Journal) -> io::Result<()> {
        for file in arena::read(previous)? {
            let mut kept = Kept::new(arena, file.facts)?;
            for (offset, bytes) in &file.parts {
                kept.add(*offset, bytes)?;
            }
            // Later writes are in the ledger before the keeper gets this arena.
            kept.complete();
            let ino = file.facts.ino;
            let _mark = journal.mark(Kind::Data, ino, 0);
            self.inherited
                .lock()
                .insert(ino, Inherited { _mark, kept, file });
        }
        Ok(())
    }

    /// `None`: the mount has no keeper.
    pub(crate) fn arena(&self) -> Option<&Arc<Arena>> {
        self.arena.get()
    }
}
