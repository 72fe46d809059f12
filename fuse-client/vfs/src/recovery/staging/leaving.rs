//! Records that are of no use any more. The next mount would store one that it finds over this mount's later changes, so none is
//! forgotten before it is gone for good.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{ASIDE, Leaving, StagedRecord, Staging, number_of};

impl Staging {
    /// The records' bytes are safe elsewhere. In their order; on disk when it returns, as far as this process is concerned.
    pub fn remove(&self, records: &[Arc<StagedRecord>]) {
        for record in records {
            record.remove();
            self.dismiss(record, None);
        }
    }

    /// Removes a record, or keeps it `aside` for a reason. If that fails, [`Staging::sync_removed`] tries again.
    pub(crate) fn dismiss(&self, record: &StagedRecord, aside: Option<String>) {
        let leaving = Leaving {
            ino: record.ino(),
            path: record.path().to_owned(),
            aside,
            is_gone: false,
        };
        self.unlist(record.number());
        self.leaving.lock().insert(record.number(), leaving);
        if let Err(error) = self.clear_away() {
            tracing::error!(%error, "cannot remove a staged record");
        }
    }

    /// Errors: the last one; later records of its file stay, too.
    fn clear_away(&self) -> io::Result<()> {
        let (mut stuck, mut outcome) = (Vec::new(), Ok(()));
        for record in self.leaving.lock().values_mut() {
            if record.is_gone || stuck.contains(&record.ino) {
                continue;
            }
            let cleared = match &record.aside {
                Some(why) => self.move_aside(&record.path, why),
                None => fs::remove_file(&record.path),
            };
            match cleared {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    stuck.push(record.ino);
                    let message = format!("{}: {error}", record.path.display());
                    outcome = Err(io::Error::new(error.kind(), message));
                }
                _ => record.is_gone = true,
            }
        }
        outcome
    }

    /// Whether [`Staging::sync_removed`] has something to do.
    #[deprecated(note = "`sync_removed` checks that itself")]
    pub fn has_removed(&self) -> bool {
        !self.leaving.lock().is_empty()
    }

    /// The files that it is about.
    pub(crate) fn leaving(&self) -> BTreeSet<u64> {
        self.leaving.lock().values().map(|it| it.ino).collect()
    }

    /// As [`Staging::has_removed`], for one file.
    pub(crate) fn is_leaving(&self, ino: u64) -> bool {
        self.leaving.lock().values().any(|it| it.ino == ino)
    }

    /// Whether a record of the file could not be removed.
    pub(crate) fn is_stuck(&self, ino: u64) -> bool {
        let leaving = self.leaving.lock();
        leaving.values().any(|it| it.ino == ino && !it.is_gone)
    }

    /// Records that were written before are here to stay, also after a power failure, and removed ones are gone. Blocks.
    pub fn sync_removed(&self) -> io::Result<()> {
        let cleared = self.clear_away();
        self.sync().and(cleared)
    }

    /// Syncs the folder's names.
    pub(super) fn sync(&self) -> io::Result<()> {
        let gone: Vec<u64> = {
            let leaving = self.leaving.lock();
            let gone = leaving.iter().filter(|(_, record)| record.is_gone);
            gone.map(|(number, _)| *number).collect()
        };
        File::open(&self.options.directory)?.sync_all()?;
        // Not before: others who ask meanwhile must wait for a sync, too.
        let mut leaving = self.leaving.lock();
        leaving.retain(|number, _| gone.binary_search(number).is_err());
        Ok(())
    }

    /// Keeps a record for a person to look at: it can't be read, or stored without overwriting what is newer. So will the next mount,
    /// if this one can't.
    pub fn put_aside(&self, path: &Path, why: &str) {
        if let Err(error) = self.move_aside(path, why) {
            tracing::error!(path = %path.display(), why, %error, "staged data was not stored and could not be moved to staging/conflicts");
        }
        if let Some(number) = number_of(&path.file_name().unwrap_or_default().to_string_lossy()) {
            self.unlist(number);
        }
    }

    fn move_aside(&self, path: &Path, why: &str) -> io::Result<()> {
        let aside = self.options.directory.join(ASIDE);
        let kept = aside.join(path.file_name().unwrap_or_default());
        fs::create_dir_all(&aside).and_then(|()| fs::rename(path, &kept))?;
        tracing::error!(path = %kept.display(), why, "staged data was not stored; it is kept aside in staging/conflicts");
        Ok(())
    }
}
