//! Keeps the programs that serve a mount from looking for their libraries on it.

use std::collections::BTreeSet;
use std::process::Command;

use procfs_core::FromRead;
use procfs_core::process::{MMapPath, MemoryMaps};

const SEARCH_PATH: &str = "LD_LIBRARY_PATH";

/// Lets `command` search only the directories from which this process has loaded its libraries,
/// which it did before the mount existed. A worker that searched the mount would wait for itself.
#[doc(hidden)]
pub fn use_own_libraries(command: &mut Command) {
    if std::env::var_os(SEARCH_PATH).is_none() {
        return;
    }
    let maps = match MemoryMaps::from_file("/proc/self/maps") {
        Ok(maps) => maps,
        Err(error) => return tracing::warn!(%error, "cannot tell which libraries are in use"),
    };
    let directories: BTreeSet<_> = maps
        .iter()
        .filter_map(|map| match &map.pathname {
            MMapPath::Path(path) if path.file_name()?.to_str()?.contains(".so") => path.parent(),
            _ => None,
        })
        .collect();
    // The system's directories may have older versions of the libraries in the others.
    let mut directories = Vec::from_iter(directories);
    directories.sort_by_key(|it| {
        ["/lib", "/lib64", "/usr/lib", "/usr/lib64"]
            .iter()
            .any(|top| it.starts_with(top))
    });
    match std::env::join_paths(directories) {
        Ok(joined) if !joined.is_empty() => command.env(SEARCH_PATH, joined),
        // An empty value would stand for the working directory.
        _ => command.env_remove(SEARCH_PATH),
    };
}
