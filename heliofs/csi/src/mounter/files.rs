//! The files that belong to one mount: its secrets and its cache.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use tempfile::NamedTempFile;

use crate::serve::ignore_missing;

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

/// Removes a mount's cache directory, unless it has the only copy of rejected writes. Returns
/// whether it is gone.
pub(super) fn remove_cache(directory: &Path) -> io::Result<bool> {
    if !directory.exists() {
        return Ok(true);
    }
    for volume in fs::read_dir(directory)? {
        let conflicts = fs::read_dir(volume?.path().join("staging/conflicts"));
        if conflicts.is_ok_and(|mut entries| entries.next().is_some()) {
            return Ok(false);
        }
    }
    ignore_missing(fs::remove_dir_all(directory)).map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_is_removed_unless_it_has_rejected_writes() {
        let cache = tempfile::tempdir().unwrap();
        let conflicts = cache.path().join("uuid/staging/conflicts");
        fs::create_dir_all(&conflicts).unwrap();
        fs::write(conflicts.join("1"), "precious").unwrap();
        assert!(!remove_cache(cache.path()).unwrap());
        fs::remove_file(conflicts.join("1")).unwrap();
        assert!(remove_cache(cache.path()).unwrap());
        assert!(!cache.path().exists());
    }
}
