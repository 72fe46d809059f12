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
        // Nothing can be made below a file.
        fs::write(&outage.aside, "").unwrap();
        outage.exchange();
        outage
    }

    pub fn end(self) {
        self.exchange();
        fs::remove_file(&self.aside).unwrap();
    }

    /// In one step, or an upload could create the directory in between.
    fn exchange(&self) {
        use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
        let exchange = RenameFlags::RENAME_EXCHANGE;
        renameat2(AT_FDCWD, &self.aside, AT_FDCWD, &self.place, exchange).unwrap();
    }
}
