//! Which `state-<n>` directory is live: the file `CURRENT_STATE` says, and changes in one durable step.

use std::fs;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use heliofs_proto::ids::VolumeId;

use super::OpenError;
use super::identity::{sync_directory, write_durably};

const POINTER: &str = "CURRENT_STATE";
const PREFIX: &str = "state-";
const SNAPSHOT: &str = "snapshot-";
const SHOWN: &str = "shown-";

/// The name of the snapshot in which a recovery builds its state.
pub(crate) const RECOVERY: &str = "recovery";

/// Names the directories of states and snapshots below a node's data directory.
#[derive(Clone, Debug)]
pub struct StateDirectory {
    data_dir: PathBuf,
}

impl StateDirectory {
    /// Below `data_dir`, which exists.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
        }
    }

    /// The number of the live state, if there is one.
    pub fn current(&self) -> Result<Option<u64>, OpenError> {
        let text = match fs::read_to_string(self.data_dir.join(POINTER)) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(OpenError::io("read CURRENT_STATE")(error)),
        };
        let number = text
            .trim()
            .strip_prefix(PREFIX)
            .and_then(|n| n.parse().ok());
        number
            .map(Some)
            .ok_or_else(|| OpenError::State(format!("CURRENT_STATE contains `{text}`")))
    }

    /// Where state `number` is.
    pub fn path(&self, number: u64) -> PathBuf {
        self.data_dir.join(format!("{PREFIX}{number}"))
    }

    /// The number of the state at `path`; `None`: it is not one of this directory's states.
    pub fn number(&self, path: &Path) -> Option<u64> {
        let name = path.file_name()?.to_str()?;
        let number = name.strip_prefix(PREFIX)?.parse().ok()?;
        (self.path(number) == path).then_some(number)
    }

    /// Where a snapshot is received. It survives a restart, so that the transfer can resume.
    pub(super) fn incoming_path(&self) -> PathBuf {
        self.data_dir.join("incoming-snapshot")
    }

    /// Where a snapshot is built.
    pub fn snapshot_path(&self, name: &str) -> PathBuf {
        self.data_dir.join(format!("{SNAPSHOT}{name}"))
    }

    /// Where the records of a volume are that are shown to readers of what is complete, when those are kept.
    pub fn shown_path(&self, volume: VolumeId) -> PathBuf {
        self.data_dir.join(format!("{SHOWN}{}", volume.0))
    }

    /// The volumes of which such are kept.
    pub fn shown(&self) -> std::io::Result<Vec<VolumeId>> {
        Ok(self.numbers(SHOWN)?.into_iter().map(VolumeId).collect())
    }

    /// Of all entries whose names are `prefix` and a number.
    fn numbers<N: FromStr>(&self, prefix: &str) -> std::io::Result<Vec<N>> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.data_dir)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix(prefix));
            numbers.extend(number.and_then(|number| number.parse().ok()));
        }
        Ok(numbers)
    }

    /// Makes `number` the live state. Its files must be durable already.
    pub fn switch(&self, number: u64) -> std::io::Result<()> {
        let text = format!("{PREFIX}{number}\n");
        write_durably(&self.data_dir, POINTER, text.as_bytes())
    }

    /// A number that no directory uses.
    pub fn next_number(&self) -> std::io::Result<u64> {
        let last = self.numbers::<u64>(PREFIX)?.into_iter().max();
        Ok(last.map_or(1, |last| last + 1))
    }

    /// Removes every state but the live one, and every snapshot: what a crash left half received or half built.
    pub fn clean(&self, live: Option<u64>) -> std::io::Result<()> {
        let live = live.map(|number| format!("{PREFIX}{number}"));
        for entry in fs::read_dir(&self.data_dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let Some(name) = name.to_str() else {
                continue;
            };
            if is_own(name) && Some(name) != live.as_deref() && entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            }
        }
        sync_directory(&self.data_dir)
    }
}

/// Whether a node gives this name to a state or a snapshot. Operators' copies have similar ones.
fn is_own(name: &str) -> bool {
    let is_number = |text: &str| text.parse::<u64>().is_ok_and(|it| it.to_string() == text);
    name.strip_prefix(PREFIX).is_some_and(is_number)
        || name.strip_prefix(SNAPSHOT).is_some_and(|rest| {
            rest == RECOVERY || is_number(rest.strip_prefix(SHOWN).unwrap_or(rest))
        })
}

/// Makes a directory's files and the directory itself durable.
pub(crate) fn sync_tree(path: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_tree(&entry.path())?;
        } else {
            fs::File::open(entry.path())?.sync_all()?;
        }
    }
    sync_directory(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleaning_spares_the_live_state_and_the_copies_of_an_operator() {
        let scratch = tempfile::tempdir().unwrap();
        let kept = ["state-2", "state-1.bak", "snapshot-before-upgrade"];
        let left = [
            "state-1",
            "snapshot-0",
            "snapshot-shown-3",
            "snapshot-recovery",
        ];
        for name in kept.iter().chain(&left) {
            fs::create_dir(scratch.path().join(name)).unwrap();
        }
        StateDirectory::new(scratch.path()).clean(Some(2)).unwrap();
        let exists = |name| scratch.path().join(name).exists();
        assert_eq!(
            (kept.map(exists), left.map(exists)),
            ([true; 3], [false; 4])
        );
    }
}
