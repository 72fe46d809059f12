//! Creates the directories of the `file` backend so that other local users cannot read objects.
//!
//! Objects hold the data of all files, whatever their permissions. Only new directories are
//! restricted: the mode of an existing one is the operator's decision.

use std::fmt::Display;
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

/// Creates a volume's directory in its bucket, unless it exists. That fails if the path no longer
/// leads to the bucket that was `opened`, as after a move or an unmount: nobody would find it there.
pub(super) fn create_volume(bucket: &Path, opened: Option<&File>, volume: &str) -> io::Result<()> {
    let directory = bucket.join(volume);
    if directory.exists() {
        return Ok(());
    }
    let gone = |why: &dyn Display| {
        let bucket = bucket.display();
        io::Error::other(format!(
            "the bucket directory {bucket} was moved or unmounted: {why}"
        ))
    };
    let found = fs::metadata(bucket).map_err(|error| gone(&error))?;
    let before = opened.map(File::metadata).transpose()?;
    if before.is_some_and(|it| (it.dev(), it.ino()) != (found.dev(), found.ino())) {
        return Err(gone(&"another directory is in its place"));
    }
    create(&directory, volume_mode(found.mode()))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_volume_is_created_where_its_bucket_used_to_be() {
        let scratch = tempfile::tempdir().unwrap();
        let [bucket, away] = ["bucket", "away"].map(|name| scratch.path().join(name));
        create_bucket(&bucket).unwrap();
        let opened = File::open(&bucket).unwrap();
        let create = |volume| create_volume(&bucket, Some(&opened), volume);
        create("photos").unwrap();
        fs::rename(&bucket, &away).unwrap();
        assert!(create("photos").is_err() && !bucket.exists());
        // An empty mount point.
        fs::create_dir(&bucket).unwrap();
        assert!(create("photos").is_err());
        fs::rename(&away, &bucket).unwrap();
        create("music").unwrap();
    }
}
