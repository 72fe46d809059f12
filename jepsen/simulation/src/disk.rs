//! The local disks of mounts with `--writeback`: real folders, in memory where there is room, whose work takes simulated time.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs, io};

use heliofs_vfs::StagingOptions;
use heliofs_vfs::write::staging::{Disk, Staging};
use nix::sys::statvfs::statvfs;

use crate::machine::pause;

/// A mount stages nothing on a disk with less than 64 MiB free.
const ROOM_BYTES_MIN: u64 = 1 << 30;

/// Runs `work` in an empty working directory, so that paths are the same in each run.
pub(crate) fn in_empty_folder<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    let room = statvfs("/dev/shm").map_or(0, |it| it.blocks_available() * it.fragment_size());
    let above = match room >= ROOM_BYTES_MIN {
        true => "/dev/shm".into(),
        false => env::temp_dir(),
    };
    let folder = above.join(format!("heliofs-simulate-{}", std::process::id()));
    // A schedule that was killed has left it.
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    fs::create_dir(&folder)?;
    env::set_current_dir(&folder)?;
    let done = work();
    fs::remove_dir_all(folder).map(|()| done)
}

/// A staging folder that no mount has.
pub(crate) struct Folder {
    path: PathBuf,
    recall_wait: Duration,
    /// A keeper has held its lock since the last worker died.
    is_kept: bool,
}

impl Folder {
    pub(crate) fn new() -> Self {
        Self {
            path: format!("{:08x}", rand::random::<u32>()).into(),
            recall_wait: Duration::from_secs(15),
            is_kept: false,
        }
    }

    /// For a mount without `--recall-wait`, which keeps its delegations through any outage.
    pub(crate) fn patient() -> Self {
        Self {
            recall_wait: Duration::MAX,
            ..Self::new()
        }
    }

    /// What a mount leaves that is killed now. A copy, since its tasks go on.
    pub(crate) fn left_by(staging: &Staging) -> Self {
        let folder = Self::new();
        copy(staging.directory(), &folder.path).expect("the disk has room");
        folder
    }

    /// Like [`Folder::left_by`], for the next worker of the same mount.
    pub(crate) fn kept_from(staging: &Staging) -> Self {
        Self {
            is_kept: true,
            recall_wait: staging.recall_wait(),
            ..Self::left_by(staging)
        }
    }

    /// With options that the seed chooses. Returns the records in it, too.
    pub(crate) fn take(self) -> anyhow::Result<(Arc<Staging>, Vec<PathBuf>)> {
        let options = StagingOptions {
            directory: self.path,
            active: true,
            free_ratio: 0.0,
            upload_delay: Duration::from_secs([0, 2, 60][rand::random_range(0..3)]),
            recall_wait: self.recall_wait,
        };
        let disk: Disk = |work| {
            tokio::spawn(async {
                pause(0..if rand::random_ratio(1, 10) { 100 } else { 3 }).await;
                work();
            });
        };
        let opened = if self.is_kept {
            let lock = fs::File::open(options.directory.join("lock"))?;
            Staging::inherit_on(options, lock, disk)
        } else {
            Staging::open_on(options, disk)
        };
        Ok(opened?.expect("an active folder is used"))
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}
