//! The program that a mount's workers run: where it is installed, and which file that was.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::show::failure::{Outcome, While};

const OWN: &str = "/proc/self/exe";

/// What identifies the file at `path` and changes when it is replaced. Empty if there is none.
pub(super) fn stamp(path: &Path) -> String {
    fs::metadata(path).map_or_else(
        |_| String::new(),
        |it| {
            format!(
                "{}:{}:{}:{}.{}",
                it.dev(),
                it.ino(),
                it.size(),
                it.mtime(),
                it.mtime_nsec()
            )
        },
    )
}

/// The path by which this process was started. Symbolic links are kept, because an installation may
/// upgrade by changing one.
pub(crate) fn installed() -> Outcome<PathBuf> {
    let typed = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let directories = match typed.components().count() {
        1 => std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect(),
        _ => vec![PathBuf::new()],
    };
    let own = stamp(OWN.as_ref());
    let candidates = directories
        .into_iter()
        .map(|directory| directory.join(&typed));
    let found = { candidates }.find(|path| !own.is_empty() && stamp(path) == own);
    found
        .map_or_else(std::env::current_exe, std::path::absolute)
        .while_("find this program")
}

/// See the module.
pub(super) struct Program {
    pub(super) path: PathBuf,
    pub(super) stamp: String,
    /// The file that a worker has run. A crash restarts this one, not an untried one at `path`.
    pinned: Option<File>,
}

impl Program {
    /// This process's program, which was installed at `path`.
    pub(super) fn own(path: PathBuf) -> Self {
        Self {
            path,
            stamp: stamp(OWN.as_ref()),
            pinned: File::open(OWN).ok(),
        }
    }

    /// Whatever is at `path` now.
    pub(super) fn at(path: PathBuf) -> Self {
        Self {
            stamp: stamp(&path),
            path,
            pinned: None,
        }
    }

    /// Keeps the file that the process `pid` runs.
    pub(super) fn pin(&mut self, pid: u32) {
        self.pinned = File::open(format!("/proc/{pid}/exe")).ok();
    }

    pub(super) fn executable(&self) -> PathBuf {
        match &self.pinned {
            Some(file) if stamp(&self.path) != self.stamp => {
                format!("/proc/self/fd/{}", file.as_raw_fd()).into()
            }
            _ => self.path.clone(),
        }
    }
}
