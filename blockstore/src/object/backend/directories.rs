//! Creates the directories of the `file` backend so that other local users cannot read objects.
//!
//! Objects hold the data of all files, whatever their permissions. Only new directories are
//! restricted: the mode of an existing one is the operator's decision.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

const PRIVATE: u32 = 0o700;
const SETGID: u32 = 0o2000;
const STICKY: u32 = 0o1000;

/// Creates a bucket directory for its owner alone, unless it exists.
pub(super) fn create_bucket(bucket: &Path) -> io::Result<()> {
    create(bucket, PRIVATE)
}

/// Creates a volume's directory in its bucket, unless it exists.
pub(super) fn create_volume(bucket: &Path, volume: &str) -> io::Result<()> {
    let directory = bucket.join(volume);
    if directory.exists() {
        return Ok(());
    }
    create_bucket(bucket)?;
    create(&directory, volume_mode(fs::metadata(bucket)?.mode()))
}

/// A volume is shared with those whom the bucket directory was deliberately opened to. Mode 0755 is
/// only the default of `mkdir`, and a sticky directory such as /tmp is for users who do not trust
/// each other.
fn volume_mode(bucket: u32) -> u32 {
    let writers = if bucket & STICKY == 0 { bucket } else { 0 };
    let mut mode = PRIVATE;
    if bucket & SETGID != 0 || writers & 0o020 != 0 {
        mode |= bucket & 0o070;
    }
    if writers & 0o002 != 0 {
        mode |= bucket & 0o007;
    }
    mode
}

/// Creates a directory with `mode`, and its ancestors as usual. The new names are durable.
fn create(directory: &Path, mode: u32) -> io::Result<()> {
    let missing = directory
        .ancestors()
        .take_while(|path| !path.exists())
        .count();
    if let Some(parent) = directory.parent() {
        fs::create_dir_all(parent)?;
    }
    DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(directory)?;
    for parent in directory.ancestors().skip(1).take(missing) {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}
