//! Writes a file whole or not at all.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, fchown};
use std::path::Path;

use crate::show::failure::{Outcome, While};

/// Permission bits of files that only their owner may read.
pub(crate) const PRIVATE: u32 = 0o600;

/// With the permission bits `mode`, and whole or not at all.
pub(crate) fn write(path: &Path, bytes: &[u8], mode: u32) -> Outcome {
    write_for(path, bytes, mode, None)
}

/// As [`write`]. `owner`: the file's user and group, from its first moment.
pub(crate) fn write_for(
    path: &Path,
    bytes: &[u8],
    mode: u32,
    owner: Option<(u32, u32)>,
) -> Outcome {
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
