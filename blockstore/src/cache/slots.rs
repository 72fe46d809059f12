//! Mounts may share a cache directory: each locks a slot below it, which a later one finds again.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Mounts that may share one cache directory.
const SLOTS_MAX: u32 = 64;

/// The cache of a mount is emptied when none has begun to use it for so long, and none does.
const SLOT_KEPT: Duration = Duration::from_secs(7 * 24 * 3600);

fn path_of(directory: &Path, volume_name: &str, slot: u32) -> PathBuf {
    directory.join(format!("{volume_name}.{slot}"))
}

/// The first free slot below `directory`, and the lock that keeps it ours.
pub(super) fn take(directory: &Path, volume_name: &str) -> io::Result<(PathBuf, File)> {
    std::fs::create_dir_all(directory)?;
    for slot in 0..SLOTS_MAX {
        let path = path_of(directory, volume_name, slot);
        if let Some(lock) = lock(&path)? {
            return Ok((path, lock));
        }
    }
    Err(io::Error::other(format!(
        "all {SLOTS_MAX} cache slots of volume {volume_name} are in use"
    )))
}

/// Locks all slots below `directory`, in the order in which stores take them; `None`: in use. Nobody empties them meanwhile, and a
/// store that is opened when the first lock is dropped has that slot.
pub fn lock_all(directory: &Path, volume_name: &str) -> io::Result<Vec<Option<File>>> {
    let mut paths: Vec<_> = (0..SLOTS_MAX)
        .map(|slot| path_of(directory, volume_name, slot))
        .collect();
    while paths.pop_if(|path| !path.exists()).is_some() {}
    paths.iter().map(|path| lock(path)).collect()
}

/// Creates the slot if need be. `None`: it is in use.
fn lock(slot: &Path) -> io::Result<Option<File>> {
    // It holds what is in the volume's files, whoever may read those.
    DirBuilder::new().recursive(true).mode(0o700).create(slot)?;
    let lock = File::create(slot.join("lock"))?;
    match lock.try_lock() {
        Ok(()) => Ok(Some(lock)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// When something was last written to a slot.
fn last_used(slot: &Path) -> io::Result<SystemTime> {
    let mut last = std::fs::metadata(slot.join("lock"))?.modified()?;
    for group in std::fs::read_dir(slot)? {
        last = last.max(group?.metadata()?.modified()?);
    }
    Ok(last)
}

/// Empties slots that nobody has used for long: say of a mount that began while the one before it was still ending.
pub(super) fn empty_old(directory: &Path, volume_name: &str) {
    for slot in 0..SLOTS_MAX {
        let path = path_of(directory, volume_name, slot);
        // Without a lock there is no slot.
        let Ok(last) = last_used(&path) else { continue };
        if last.elapsed().is_ok_and(|age| age > SLOT_KEPT)
            && let Ok(lock) = File::open(path.join("lock"))
            && lock.try_lock().is_ok()
            && let Err(error) = empty_slot(&path)
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove an old cache");
        }
    }
}

/// Removes all but the lock, which is held.
fn empty_slot(path: &Path) -> io::Result<()> {
    for group in std::fs::read_dir(path)? {
        let group = group?;
        if group.file_type()?.is_dir() {
            std::fs::remove_dir_all(group.path())?;
        }
    }
    Ok(())
}
