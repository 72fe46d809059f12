//! Saves rejected data from memory in `staging/conflicts`, in the format of staged records.
//!
//! Mounts without writeback share a cache directory, so this does not take the staging folder's
//! lock. `staging/conflict-paths/<inode>` holds the file's path, since the volume may not have the
//! file any more.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use blockstore::EncodedSegment;

use super::record::Header;
use super::{ASIDE, EXTENSION, has_room, look, names, number_of, unless_missing};
use crate::options::StagingOptions;

const PATHS: &str = "conflict-paths";

/// A number for a new record: microseconds since 1970. It sorts after every staged record, and
/// mounts need not agree on it.
pub(crate) fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    NEXT.fetch_max(now.as_micros() as u64, Ordering::Relaxed);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Creates a directory in the staging folder that only the mount's user can enter.
fn private_directory(folder: &Path, name: &str) -> io::Result<PathBuf> {
    let directory = folder.join(name);
    folder.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory)?;
    Ok(directory)
}

/// Writes a record durably. Blocks.
pub(crate) fn save(
    options: &StagingOptions,
    header: &Header,
    segment: &EncodedSegment,
) -> io::Result<()> {
    let directory = private_directory(&options.directory, ASIDE)?;
    if !has_room(options, segment.length)? {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let path = directory.join(format!("{:016x}.{EXTENSION}", header.number));
    let part = path.with_extension("part");
    let mut how = OpenOptions::new();
    let file = how.write(true).create_new(true).mode(0o600).open(&part)?;
    let write = || {
        let mut file = io::BufWriter::new(file);
        file.write_all(&header.encode())?;
        for chunk in &segment.chunks {
            file.write_all(chunk)?;
        }
        file.into_inner()?.sync_all()?;
        if path.try_exists()? {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        fs::rename(&part, &path)
    };
    write().or_else(|error| fs::remove_file(&part).and(Err(error)))?;
    let created = directory.ancestors().take(3);
    let mut created = created.filter(|it| !it.as_os_str().is_empty());
    created.try_for_each(|it| File::open(it)?.sync_all())
}

/// Remembers the path of a file that has records in `conflicts`. Blocks.
pub(crate) fn save_path(folder: &Path, ino: u64, path: &str) -> io::Result<()> {
    fs::write(
        private_directory(folder, PATHS)?.join(ino.to_string()),
        path,
    )
}

/// The number of records in `conflicts`.
pub(crate) fn count(folder: &Path) -> io::Result<usize> {
    let names = names(&folder.join(ASIDE))?;
    Ok(names.iter().filter_map(|name| number_of(name)).count())
}

/// The staging folder and inode of a record in `conflicts`.
fn origin(record: &look::Found) -> Option<(&Path, u64)> {
    let folder = record.path.ancestors().nth(2).filter(|_| record.aside)?;
    Some((folder, record.header.as_ref().ok()?.ino))
}

/// The path that a record's file had when its data was rejected, if the mount knew it.
///
/// Errors: the staging folder cannot be read.
pub fn saved_path(record: &look::Found) -> io::Result<Option<String>> {
    let Some((folder, ino)) = origin(record) else {
        return Ok(None);
    };
    unless_missing(fs::read_to_string(folder.join(PATHS).join(ino.to_string())))
}

/// Whether two records in `conflicts` hold data of the same file.
pub fn is_same_file(one: &look::Found, other: &look::Found) -> bool {
    origin(one).is_some() && origin(one) == origin(other)
}

/// Removes the saved path of a record's file. Call it when the file's last record is removed.
///
/// Errors: the staging folder cannot be changed.
pub fn remove_path(record: &look::Found) -> io::Result<()> {
    let Some((folder, ino)) = origin(record) else {
        return Ok(());
    };
    unless_missing(fs::remove_file(folder.join(PATHS).join(ino.to_string()))).map(drop)
}
