//! Files with known content, by which a snapshot or a restored copy is judged.

use std::fs;
use std::io;
use std::path::Path;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::harness::probe::store;
use crate::harness::site::Site;
use crate::support::noise;

/// One file is stored inline, one moves to the bucket later, and one spans many pages.
const LENGTHS: [usize; 3] = [3_000, 70_000, 600_000];

pub(super) struct Samples {
    /// Relative to the workloads' directory.
    pub(super) directory: String,
    contents: [Bytes; 3],
}

impl Samples {
    /// Stores them through the first mount. Each file is named after its length.
    pub(super) fn store(site: &Site, random: &mut StdRng) -> Self {
        let samples = Self {
            directory: format!("samples-{}/files", site.faults.len()),
            contents: LENGTHS.map(|length| noise(length, random.random())),
        };
        let directory = site.roots()[0].read().join(&samples.directory);
        let stored = site.user.does(|| {
            fs::create_dir_all(&directory)?;
            let mut contents = samples.contents.iter();
            contents.try_for_each(|it| store(&directory.join(it.len().to_string()), it))
        });
        stored.expect("storing the samples");
        samples
    }

    /// Overwrites the originals through the second mount, so that only copies refer to their data.
    pub(super) fn overwrite(&self, site: &Site) {
        let directory = site.roots()[1].read().join(&self.directory);
        for length in LENGTHS {
            let path = directory.join(length.to_string());
            site.user
                .does(|| store(&path, b"changed"))
                .expect("overwriting a sample");
        }
    }

    /// Errors: this copy of their directory is unreadable, or lacks the original content.
    pub(super) fn compare(&self, copy: &Path) -> io::Result<()> {
        for content in &self.contents {
            let path = copy.join(content.len().to_string());
            if fs::read(&path)? != *content {
                return Err(io::Error::other(format!("{} has changed", path.display())));
            }
        }
        Ok(())
    }
}
