//! The private directories and the secrets of a mount.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use tempfile::NamedTempFile;

/// Creates a directory that only this user can enter.
pub(super) fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
}

/// Replaces each changed file atomically, because a running mount may read it at any time.
pub(super) fn write_secrets(directory: &Path, files: &BTreeMap<String, String>) -> io::Result<()> {
    create_private(directory)?;
    for (name, content) in files {
        let path = directory.join(name);
        if fs::read(&path).is_ok_and(|found| found == content.as_bytes()) {
            continue;
        }
        let mut file = NamedTempFile::new_in(directory)?;
        file.write_all(content.as_bytes())?;
        file.persist(path)?;
    }
    Ok(())
}
