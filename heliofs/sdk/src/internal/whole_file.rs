//! Writes a file whole or not at all.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use crate::error::{Result, While};

/// Permission bits of files that only their owner may read.
pub const PRIVATE: u32 = 0o600;

/// Creates a file that only its owner may read. An existing file is replaced rather than
/// truncated, because it would keep its mode and somebody may have it open.
pub fn create_private(path: &Path) -> io::Result<fs::File> {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    fs::File::options()
        .write(true)
        .create_new(true)
        .mode(PRIVATE)
        .open(path)
}

/// With the permission bits `mode`, and whole or not at all.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> Result {
    write_for(path, bytes, mode, None)
}

/// As [`write`]. `owner`: the file's user and group, from its first moment.
pub fn write_for(path: &Path, bytes: &[u8], mode: u32, owner: Option<(u32, u32)>) -> Result {
    let doing = || format!("write {}", path.display());
    let folder = path.parent().filter(|it| !it.as_os_str().is_empty());
    let mut file = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(mode))
        .tempfile_in(folder.unwrap_or(Path::new(".")))
        .while_(doing())?;
    if let Some((user, group)) = owner {
        fchown(&file, Some(user), Some(group)).while_(doing())?;
    }
    file.write_all(bytes).while_(doing())?;
    file.as_file().sync_all().while_(doing())?;
    file.persist(path)
        .map_err(|error| error.error)
        .while_(doing())?;
    Ok(())
}
