//! Bounds the disk caches that ended mounts leave for the next pod of their volume.
//!
//! A cache has a directory for its volume, with the cached blocks and `staging`. Blocks may be
//! removed at will. `staging/conflicts` has the only copy of rejected writes, and is never removed.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::Mounts;
use crate::serve::ignore_missing;
use crate::status::{Outcome, blocking, internal};

/// A node is not told when a claim is deleted, so this limits how long its data stays there.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3600);
/// The pause between two searches for expired caches.
const SWEEP_PAUSE: Duration = Duration::from_secs(600);

/// The cache of an ended mount.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Idle {
    pub(super) name: String,
    since: SystemTime,
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        listed => listed?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// The caches in `root` other than those that are `mounted`, the most recently used first.
pub(super) fn idle(root: &Path, mounted: &[String]) -> io::Result<Vec<Idle>> {
    // The directory may have other entries, such as lost+found.
    let is_fingerprint = |it: &str| it.len() == 24 && it.chars().all(|c| c.is_ascii_hexdigit());
    let mut all = Vec::new();
    for path in entries(root)? {
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        if name.split('-').all(is_fingerprint) && !mounted.contains(&name) {
            let since = path.metadata().and_then(|it| it.modified());
            ignore_missing(since.map(|since| all.push(Idle { name, since })))?;
        }
    }
    all.sort_by_key(|it| Reverse(it.since));
    Ok(all)
}

/// The number of records of rejected writes in a cache.
pub(super) fn rejected(cache: &Path) -> io::Result<usize> {
    let mut count = 0;
    for volume in entries(cache)? {
        count += entries(&volume.join("staging/conflicts"))?.len();
    }
    Ok(count)
}

/// Keeps the newest blocks that fit into `bytes_max`, and returns their size. A cache that has
/// nothing left is removed.
fn trim(cache: &Path, bytes_max: u64) -> io::Result<u64> {
    let (mut pending, mut blocks) = (Vec::new(), Vec::new());
    for volume in entries(cache)? {
        pending.extend(entries(&volume)?);
    }
    pending.retain(|it| !it.ends_with("staging"));
    while let Some(path) = pending.pop() {
        let found = path.symlink_metadata()?;
        if found.is_dir() {
            pending.extend(entries(&path)?);
        } else {
            let bytes = found.len().max(found.blocks() * 512);
            blocks.push((Reverse(found.modified()?), bytes, path));
        }
    }
    blocks.sort_unstable();
    let mut kept = 0;
    for (_, bytes, path) in blocks {
        if bytes <= bytes_max - kept {
            kept += bytes;
        } else {
            fs::remove_file(path)?;
        }
    }
    if kept == 0 && rejected(cache)? == 0 {
        ignore_missing(fs::remove_dir_all(cache))?;
    }
    Ok(kept)
}

/// Records that the cache's mount has ended now, and cuts the cache to `bytes_max`.
pub(super) fn retire(cache: &Path, bytes_max: u64) -> io::Result<()> {
    trim(cache, bytes_max)?;
    if rejected(cache)? > 0 {
        tracing::error!(cache = %cache.display(), "rejected writes remain: see `heliofs staging`");
    }
    ignore_missing(File::open(cache).and_then(|it| it.set_modified(SystemTime::now())))
}

/// Keeps all idle caches together within their size and age. It never returns, and retries a
/// failure with the next sweep.
pub(super) async fn bound(mounts: &Mounts) {
    let mut sizes = HashMap::new();
    loop {
        match sweep(mounts, &sizes).await {
            Ok(found) => sizes = found,
            Err(status) => tracing::warn!("{}", status.message()),
        }
        tokio::select! {
            () = mounts.ended.notified() => {}
            () = tokio::time::sleep(SWEEP_PAUSE) => {}
        }
    }
}

/// Returns the sizes of the caches, so that the next sweep need not walk those that still fit.
async fn sweep(mounts: &Mounts, known: &HashMap<Idle, u64>) -> Outcome<HashMap<Idle, u64>> {
    let root = &mounts.config.cache_dir;
    let all = idle(root, &mounts.state.names()?).map_err(internal("list the caches"))?;
    let (mut left, mut sizes) = (mounts.options.idle_cache_bytes, HashMap::new());
    for cache in all {
        if cache.since.elapsed().is_ok_and(|age| age > KEPT_FOR) {
            left = 0;
        }
        let (state, name) = (mounts.state.clone(), cache.name.clone());
        let path = root.join(&name);
        let work = blocking(move || {
            // A pod may have started while this waited for its turn.
            if state.names()?.contains(&name) {
                return Ok(0);
            }
            trim(&path, left).map_err(internal(format!("trim {}", path.display())))
        });
        let size = match known.get(&cache).copied() {
            Some(size) if (1..=left).contains(&size) => size,
            // A failure is logged there, and must not keep the other caches from being trimmed.
            _ => mounts.turns.run(&cache.name, work).await.unwrap_or(0),
        };
        left -= size;
        sizes.insert(cache, size);
    }
    Ok(sizes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_blocks_go_first_and_rejected_writes_never_do() {
        let cache = tempfile::tempdir().unwrap();
        let names = ["staging/conflicts/1", "slot/00/old", "slot/01/new"];
        let files = names.map(|it| cache.path().join("uuid").join(it));
        for (seconds, path) in (0..).zip(&files) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, vec![1; 1 << 16]).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            File::open(path).unwrap().set_modified(time).unwrap();
        }
        for (bytes, kept) in [(100_000, [true, false, true]), (0, [true, false, false])] {
            assert!(trim(cache.path(), bytes).unwrap() <= bytes);
            assert_eq!(files.each_ref().map(|it| it.exists()), kept);
        }
        fs::remove_file(&files[0]).unwrap();
        retire(cache.path(), u64::MAX).unwrap();
        assert!(!cache.path().exists());
    }

    #[test]
    fn neither_a_mounted_cache_nor_a_foreign_directory_is_idle() {
        let root = tempfile::tempdir().unwrap();
        let [ended, mounted] = ["a", "b"].map(|it| format!("{0}-{0}", it.repeat(24)));
        for name in [ended.as_str(), mounted.as_str(), "lost+found"] {
            fs::create_dir(root.path().join(name)).unwrap();
        }
        let found = idle(root.path(), &[mounted]).unwrap();
        assert!(matches!(found.as_slice(), [only] if only.name == ended));
    }
}
