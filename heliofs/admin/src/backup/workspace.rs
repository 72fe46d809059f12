//! A private directory for the records of a replay.

use std::fs::{File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use heliofs_sdk::Result;
use heliofs_sdk::internal::While;
use tempfile::TempDir;

const PREFIX: &str = "heliofs-backup-";

/// It is created once the directory is locked, so a directory without it may be a new one.
const LOCKED: &str = "locked";

/// Dropping it removes the directory. After a crash, the next one does.
pub(super) struct Workspace {
    directory: TempDir,
    _lock: File,
}

impl Workspace {
    /// By default it is below TMPDIR or /var/tmp, because /tmp is often in memory.
    pub(super) fn create(parent: Option<&Path>) -> Result<Self> {
        let named = std::env::var_os("TMPDIR").filter(|it| !it.is_empty());
        let parent = parent.map(Path::to_owned).or(named.map(PathBuf::from));
        let on_disk = Some(PathBuf::from("/var/tmp")).filter(|it| it.is_dir());
        let parent = parent.or(on_disk).unwrap_or_else(std::env::temp_dir);
        let create = || {
            let parent = std::path::absolute(&parent)?;
            remove_abandoned(&parent)?;
            let directory = tempfile::Builder::new()
                .prefix(PREFIX)
                .permissions(Permissions::from_mode(0o700))
                .tempdir_in(&parent)?;
            let lock = File::open(directory.path())?;
            lock.lock()?;
            File::create(directory.path().join(LOCKED))?;
            Ok::<_, std::io::Error>(Self {
                directory,
                _lock: lock,
            })
        };
        let created = create().while_(format_args!("create a directory in {}", parent.display()));
        created.map_err(|error| error.hint("set TMPDIR to a writable directory on a local disk"))
    }

    pub(super) fn path(&self) -> &Path {
        self.directory.path()
    }
}

fn remove_abandoned(parent: &Path) -> std::io::Result<()> {
    let user = nix::unistd::geteuid().as_raw();
    for entry in std::fs::read_dir(parent)? {
        let entry = entry?;
        let is_ours = entry.file_name().to_string_lossy().starts_with(PREFIX)
            && (entry.metadata()).is_ok_and(|it| it.is_dir() && it.uid() == user);
        if is_ours
            && entry.path().join(LOCKED).exists()
            && let Ok(lock) = File::open(entry.path())
            && lock.try_lock().is_ok()
            && let Err(error) = std::fs::remove_dir_all(entry.path())
        {
            tracing::warn!(path = %entry.path().display(), %error, "cannot remove an abandoned replay");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_abandoned_directory_is_removed() {
        let parent = tempfile::tempdir().unwrap();
        let [crashed, new] =
            ["crashed", "new"].map(|it| parent.path().join(format!("{PREFIX}{it}")));
        let in_use = Workspace::create(Some(parent.path())).unwrap();
        std::fs::create_dir(&crashed).unwrap();
        File::create(crashed.join(LOCKED)).unwrap();
        std::fs::create_dir(&new).unwrap();
        drop(Workspace::create(Some(parent.path())).unwrap());
        assert!(in_use.path().exists() && new.exists() && !crashed.exists());
        assert_eq!(std::fs::read_dir(parent.path()).unwrap().count(), 2);
    }
}
