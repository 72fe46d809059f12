//! A directory quota admits exactly what fits, on every mount, and harms no other file.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use bytes::Bytes;
use rand::Rng;
use rand::rngs::StdRng;

use super::halfway;
use crate::harness::hosts::MOUNTS;
use crate::harness::probe::{eventually, store};
use crate::harness::secrets::{must, operate};
use crate::harness::site::{Site, VOLUME};
use crate::support::noise;

const FILE_BYTES: usize = 128 << 10;

/// The name of a directory with a quota. The mounts take turns in writing its numbered files.
struct Limited(String);

pub(super) fn run(site: &mut Site, random: &mut StdRng) {
    let limited = Limited(format!("quota-{}", site.faults.len()));
    let directory = limited.on_mount(site, 0);
    let create = || fs::create_dir(&directory).and_then(|()| File::open(&directory)?.sync_all());
    site.user.does(create).expect("creating a directory");
    let fitting = random.random_range(2..8);
    limited.allow(site, fitting);
    for file in 0..fitting {
        limited.write(site, file).expect("writing within the quota");
    }
    limited.expect_full(site, fitting);
    halfway(site, random);

    limited.expect_full(site, fitting);
    limited.allow(site, fitting + MOUNTS);
    for file in fitting..fitting + MOUNTS {
        eventually("writing within the raised quota", || {
            limited.write(site, file)
        });
    }
    for file in 0..fitting + MOUNTS {
        let path = limited.on_mount(site, file + 1).join(file.to_string());
        let found = fs::read(&path).expect("reading within the quota");
        assert!(found == content(file), "{} has changed", path.display());
    }
}

fn content(file: usize) -> Bytes {
    noise(FILE_BYTES, file as u64)
}

impl Limited {
    fn on_mount(&self, site: &Site, turn: usize) -> PathBuf {
        site.roots()[turn % MOUNTS].read().join(&self.0)
    }

    fn allow(&self, site: &Site, files: usize) {
        let (url, bytes) = (site.cluster.volume_url(VOLUME), files * FILE_BYTES);
        must(
            &site.cluster,
            &format!("quota set {url} /work/{} --capacity {bytes}B", self.0),
        );
        eventually("counting the quota", || {
            let listed = operate(&site.cluster, &format!("quota list {url}"))?.out;
            (!listed.contains("counting")).then_some(()).ok_or(listed)
        });
    }

    fn write(&self, site: &Site, file: usize) -> io::Result<()> {
        let path = self.on_mount(site, file).join(file.to_string());
        site.user.does(|| store(&path, &content(file)))
    }

    /// Each mount rejects one more file, in `write` or at the latest in `fsync`.
    fn expect_full(&self, site: &Site, files: usize) {
        for file in files..files + MOUNTS {
            assert_eq!(
                self.write(site, file).map_err(|error| error.kind()),
                Err(ErrorKind::QuotaExceeded),
                "writing file {file} into a quota for {files} files"
            );
        }
    }
}
