//! Mounts may share a cache directory: each locks a slot below it, which a later one finds again.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use heliofs_proto::process::PerProcess;
use parking_lot::Mutex;

/// Mounts that may share one cache directory.
const SLOTS_MAX: u32 = 64;

/// The cache of a mount is emptied when none has begun to use it for so long, and none does.
const SLOT_KEPT: Duration = Duration::from_secs(7 * 24 * 3600);

/// The slots that this process uses. Like their locks, this is a matter of the whole process.
static IN_USE: PerProcess<Mutex<Vec<PathBuf>>> = PerProcess::lazy();

/// The slots of the process that this one replaces.
static INHERITED: PerProcess<Mutex<Vec<PathBuf>>> = PerProcess::lazy();

/// The slots that this process uses, for [`inherit`] in its successor.
#[doc(hidden)]
pub fn in_use() -> Vec<PathBuf> {
    IN_USE.lock().clone()
}

/// Makes the stores that are opened from now on choose these slots although another process still
/// has them. They start caching once it has exited. A free slot would mean a cold cache.
///
/// Opening such a store does not touch the disk, so it succeeds even if that has failed or hangs.
#[doc(hidden)]
pub fn inherit(slots: Vec<PathBuf>) {
    *INHERITED.lock() = slots;
}

/// A slot, and the file whose lock makes it ours.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) path: PathBuf,
    /// That of an inherited slot is opened by [`Slot::try_lock`].
    lock: OnceLock<File>,
}

impl Slot {
    fn new(path: PathBuf, lock: OnceLock<File>) -> Self {
        IN_USE.lock().push(path.clone());
        Self { path, lock }
    }

    /// Whether the slot is ours by now. Only an inherited one is not from the start.
    pub(super) fn try_lock(&self) -> io::Result<bool> {
        if let Some(lock) = self.lock.get() {
            return try_lock(lock);
        }
        let lock = open_lock(&self.path)?;
        try_lock(self.lock.get_or_init(|| lock))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        IN_USE.lock().retain(|path| *path != self.path);
    }
}

fn path_of(directory: &Path, volume_name: &str, slot: u32) -> PathBuf {
    directory.join(format!("{volume_name}.{slot}"))
}

/// The inherited slot below `directory`, or else the first free one.
pub(super) fn take(directory: &Path, volume_name: &str) -> io::Result<Slot> {
    let is_here =
        |path: &mut PathBuf| (0..SLOTS_MAX).any(|it| *path == path_of(directory, volume_name, it));
    let inherited = INHERITED.lock().extract_if(.., is_here).next();
    if let Some(path) = inherited {
        return Ok(Slot::new(path, OnceLock::new()));
    }
    for slot in 0..SLOTS_MAX {
        let path = path_of(directory, volume_name, slot);
        if let Some(lock) = lock(&path)? {
            return Ok(Slot::new(path, lock.into()));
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
    let lock = open_lock(slot)?;
    Ok(try_lock(&lock)?.then_some(lock))
}

fn open_lock(slot: &Path) -> io::Result<File> {
    if let Some(above) = slot.parent() {
        std::fs::create_dir_all(above)?;
    }
    // It holds what is in the volume's files, whoever may read those.
    DirBuilder::new().recursive(true).mode(0o700).create(slot)?;
    File::create(slot.join("lock"))
}

fn try_lock(lock: &File) -> io::Result<bool> {
    match lock.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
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
