//! A directory quota admits exactly what fits, on every mount, and harms no other file.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;

use super::halfway;
use crate::harness::hosts::MOUNTS;
use crate::harness::probe::{eventually, store, write_and_close};
use crate::harness::secrets::{must, operate};
use crate::harness::site::{Site, VOLUME};
use crate::support::noise;

const FILE_BYTES: usize = 128 << 10;

/// The name of a directory with a quota. The mounts take turns in writing its numbered files.
struct Limited(String);

pub(super) fn run(site: &mut Site, random: &mut StdRng) {
    fill_without_fsync(site, random);
    let limited = Limited::create(site, "quota");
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

/// Both mounts close more files than fit. Each close either fails or leaves the whole file.
fn fill_without_fsync(site: &Site, random: &mut StdRng) {
    let (limited, fitting) = (Limited::create(site, "closes"), random.random_range(4..12));
    limited.allow(site, fitting);
    let path = |turn, file: usize| limited.on_mount(site, turn).join(file.to_string());
    // This file is opened while the quota is empty, and written when it is full.
    let last = fitting + MOUNTS;
    let mut early = File::create(path(last, last)).expect("creating within the quota");
    let write = |file| write_and_close(&path(file, file), &content(file));
    let mut closes: Vec<_> = (0..last).map(write).collect();
    let written = early.write_all(&content(last));
    closes.push(written.and(nix::unistd::close(early).map_err(io::Error::from)));
    let accepted = closes.iter().flatten().count();
    assert!(
        (1..=fitting).contains(&accepted),
        "{accepted} closes succeed in a quota for {fitting} files"
    );
    for (file, closed) in closes.into_iter().enumerate() {
        if let Err(error) = closed {
            assert_eq!(error.kind(), ErrorKind::QuotaExceeded, "file {file}");
            if path(file, file).exists() {
                fs::remove_file(path(file, file)).expect("removing a rejected file");
            }
        } else {
            let found = fs::read(path(file + 1, file)).expect("reading a closed file");
            assert!(
                found == content(file),
                "file {file} is not as it was closed"
            );
        }
    }
}

fn content(file: usize) -> Bytes {
    noise(FILE_BYTES, file as u64)
}

impl Limited {
    fn create(site: &Site, prefix: &str) -> Self {
        let limited = Self(format!("{prefix}-{}", site.faults.len()));
        let directory = limited.on_mount(site, 0);
        let mode = site.mode;
        let create = || fs::create_dir(&directory).and_then(|()| mode.commit_directory(&directory));
        site.user.does(create).expect("creating a directory");
        limited
    }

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
