//! Whether the writing mounts defer, and what a program must therefore do to commit its changes.

use std::fs::File;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// When a mount acknowledges `close` and namespace operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Mode {
    /// After their commit, as with default options. No fault excuses their loss.
    #[default]
    Strict,
    /// Possibly before their commit, as with `--deferred`.
    Deferred,
}

impl Mode {
    pub(crate) fn defers(self) -> bool {
        self == Self::Deferred
    }

    /// Closes a file. If that succeeds, its data must survive every fault.
    pub(crate) fn commit(self, file: File) -> io::Result<()> {
        match self {
            Self::Strict => Ok(nix::unistd::close(file)?),
            Self::Deferred => file.sync_all(),
        }
    }

    /// If this succeeds, the directory's names and closed files must survive every fault.
    pub(crate) fn commit_directory(self, path: &Path) -> io::Result<()> {
        match self {
            Self::Strict => Ok(()),
            Self::Deferred => File::open(path)?.sync_all(),
        }
    }
}
