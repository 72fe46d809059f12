//! Where a user's data, caches and logs lie by default.

use std::path::{Path, PathBuf};

use crate::show::failure::{Failure, Outcome};

/// `~/.local/share/heliofs`
pub(crate) fn data_home() -> Outcome<PathBuf> {
    match (std::env::var_os("XDG_DATA_HOME"), std::env::var_os("HOME")) {
        (Some(data), _) => Ok(Path::new(&data).join("heliofs")),
        (None, Some(home)) => Ok(Path::new(&home).join(".local/share/heliofs")),
        (None, None) => Err(Failure::usage("HOME is not set").hint("pass --data-dir DIR")),
    }
}

/// `$variable`, or a directory of the home directory.
pub(crate) fn home(variable: &str, below_home: &str) -> PathBuf {
    match (std::env::var_os(variable), std::env::var_os("HOME")) {
        (Some(directory), _) => PathBuf::from(directory),
        (None, Some(home)) => Path::new(&home).join(below_home),
        (None, None) => std::env::temp_dir(),
    }
}
