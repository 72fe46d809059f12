//! Changes that a mount acknowledges without fsync, immediately before it fails.
//!
//! Unless the mount defers, another one must find all of them. The workloads check that too, but
//! only timing decides what they have acknowledged last.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::harness::hosts::MOUNTS;
use crate::harness::probe::{UPLOADED_BYTES, eventually, write_and_close};
use crate::harness::site::Site;
use crate::support::noise;

/// The names and lengths of the files that remain. The first one gets its name by a rename.
const FILES: [(&str, usize); 4] = [
    ("renamed", 100),
    ("large", UPLOADED_BYTES),
    ("medium", 9_000),
    ("small", 3_000),
];

/// A new directory with such changes.
pub(super) struct Acknowledged {
    /// Its path on the mount that made it.
    pub(super) here: PathBuf,
    /// Its path on the other mount.
    pub(super) there: PathBuf,
}

impl Acknowledged {
    pub(super) fn by(site: &Site, slot: usize) -> Self {
        let name = format!("acknowledged-{}", site.faults.len());
        let [here, there] =
            [slot, (slot + 1) % MOUNTS].map(|it| site.roots()[it].read().join(&name));
        // The mount may still be recovering from the previous fault.
        eventually("making changes before a fault", || change(&here));
        Self { here, there }
    }

    /// Makes the run invalid unless the other mount finds every change.
    pub(super) fn expect_committed(&self, site: &mut Site) {
        site.comes_back(|_| {
            let names = eventually("reading a failed mount's files", || lost(&self.there));
            assert!(
                names.is_empty(),
                "acknowledged changes are lost: {names:?} in {}",
                self.there.display()
            );
        });
    }
}

fn change(directory: &Path) -> io::Result<()> {
    let write = |name: &str, length| write_and_close(&directory.join(name), &noise(length, 0));
    let [(renamed, length), closed @ ..] = FILES;
    fs::create_dir_all(directory)?;
    write("removed", 0)?;
    write("temporary", length)?;
    fs::remove_file(directory.join("removed"))?;
    fs::rename(directory.join("temporary"), directory.join(renamed))?;
    // These come last, so that no other operation flushes them.
    for (name, length) in closed {
        write(name, length)?;
    }
    Ok(())
}

/// The names that are not as [`change`] left them.
fn lost(directory: &Path) -> io::Result<Vec<&'static str>> {
    let mut names = Vec::new();
    for (name, length) in FILES {
        let path = directory.join(name);
        if !path.try_exists()? || fs::read(&path)? != noise(length, 0) {
            names.push(name);
        }
    }
    for name in ["removed", "temporary"] {
        if directory.join(name).try_exists()? {
            names.push(name);
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_close_and_each_revoked_namespace_operation_are_noticed() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().join("new");
        assert_eq!(lost(&directory).unwrap().len(), FILES.len());
        change(&directory).unwrap();
        assert!(lost(&directory).unwrap().is_empty());
        fs::write(directory.join("small"), "").unwrap();
        fs::write(directory.join("removed"), "").unwrap();
        fs::rename(directory.join("renamed"), directory.join("temporary")).unwrap();
        assert_eq!(
            lost(&directory).unwrap(),
            ["renamed", "small", "removed", "temporary"]
        );
    }
}
