//! A bucket in a directory that takes nothing, until it is mended.

use std::fs;
use std::path::{Path, PathBuf};

pub struct Outage {
    place: PathBuf,
    aside: PathBuf,
}

impl Outage {
    /// Of the volume whose objects are in `place`.
    pub fn begin(place: &Path) -> Self {
        let outage = Self {
            place: place.to_owned(),
            aside: place.with_extension("aside"),
        };
        fs::rename(&outage.place, &outage.aside).unwrap();
        // Nothing can be made below a file.
        fs::write(&outage.place, "").unwrap();
        outage
    }

    pub fn end(self) {
        use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
        // In one step, or a retried upload could create the directory in between.
        let exchange = RenameFlags::RENAME_EXCHANGE;
        renameat2(AT_FDCWD, &self.aside, AT_FDCWD, &self.place, exchange).unwrap();
        fs::remove_file(&self.aside).unwrap();
    }
}
