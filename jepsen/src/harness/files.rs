//! Workloads through two mounts of the volume, as programs see it: what one closed or synced, the other finds when it opens.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use heliofs_jepsen::counter::Counting;
use heliofs_jepsen::publish::{content, version_of};
use heliofs_jepsen::stream::{self, Found, Growing};
use heliofs_jepsen::{Op, Recorder, Verdict};
use parking_lot::RwLock;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::crew::{Crew, Lost, attempt};
use super::site::Roots;

/// Of files that are replaced.
pub(crate) const LENGTHS: [u64; 4] = [100, 3_000, 70_000, 600_000];

/// Who changes something and is told of an error knows nothing.
fn unknown(error: io::Error) -> Lost {
    Lost::Unknown(error.to_string())
}

/// Who only looks has changed nothing.
fn nothing(error: io::Error) -> Lost {
    Lost::Nothing(error.to_string())
}

/// A whole file; `None`: there is none, though the volume is there.
fn content_of(root: &Path, name: &str) -> Result<Option<Vec<u8>>, Lost> {
    match fs::read(root.join(name)) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound && root.exists() => Ok(None),
        Err(error) => Err(nothing(error)),
    }
}

/// Files that grow, and readers on both mounts.
pub(crate) fn stream(roots: &Roots, seed: u64, history: &Arc<Recorder<Growing>>, crew: &mut Crew) {
    // Numbers of files so far; readers look at the last few.
    let files = Arc::new(AtomicU64::new(0));
    for slot in 0..roots.len() {
        let mut random = StdRng::seed_from_u64(seed ^ slot as u64);
        let (at, writes, numbers) = (Arc::clone(roots), Arc::clone(history), Arc::clone(&files));
        crew.hire(&format!("appends-{slot}"), move |process| {
            let file = numbers.fetch_add(1, Ordering::Relaxed);
            let path = at[slot].read().join(format!("stream-{file}"));
            grow(&writes, process, file, &path, &mut random);
        });
        let mut random = StdRng::seed_from_u64(!seed ^ slot as u64);
        let (at, history, numbers) = (Arc::clone(roots), Arc::clone(history), Arc::clone(&files));
        crew.hire(&format!("reads-{slot}"), move |process| {
            let newest = numbers.load(Ordering::Relaxed);
            let file = newest.saturating_sub(random.random_range(0..4));
            let root = at[slot].read().clone();
            read(&history, process, file, &root);
        });
    }
}

/// Reads a whole file; whether that was possible.
fn read(history: &Recorder<Growing>, process: &str, file: u64, root: &Path) -> bool {
    attempt(
        history,
        process,
        Growing::Read { file, found: None },
        |_| {
            let bytes = content_of(root, &format!("stream-{file}"))?;
            let found = bytes.map_or(Found::Bytes(0), |bytes| stream::found(file, &bytes));
            Ok(Growing::Read {
                file,
                found: Some(found),
            })
        },
    )
}

/// Everything is whole again: each mount must be able to read every file.
pub(crate) fn last_reads(roots: &Roots, history: &Recorder<Growing>) -> Verdict {
    let files: BTreeSet<u64> = history
        .history()
        .events
        .iter()
        .map(|event| event.op.file())
        .collect();
    let mut cases = Vec::new();
    for (slot, root) in roots.iter().enumerate() {
        let unread = |file: &&u64| !read(history, &format!("ends-{slot}"), **file, &root.read());
        cases.extend(
            files
                .iter()
                .filter(unread)
                .map(|file| format!("file {file} can't be read on mount {slot}")),
        );
    }
    Verdict::of(cases)
}

/// Appends to a new file until something fails, or it is long enough.
fn grow(history: &Recorder<Growing>, process: &str, file: u64, path: &Path, random: &mut StdRng) {
    let mut open: Option<File> = None;
    let mut length = 0;
    for _ in 0..random.random_range(1..30) {
        let to = length + random.random_range(1..80_000);
        let appended = attempt(history, process, Growing::Append { file, to }, |op| {
            let mut writing = match open.take() {
                Some(open) => open,
                None => File::options()
                    .append(true)
                    .create(true)
                    .open(path)
                    .map_err(unknown)?,
            };
            writing
                .write_all(&stream::text(file, length, to))
                .map_err(unknown)?;
            open = Some(writing);
            Ok(op)
        });
        if !appended {
            return;
        }
        length = to;
        let confirmed = match random.random_range(0..6) {
            0 => attempt(history, process, Growing::Sync { file, to }, |op| {
                open.as_ref()
                    .map_or(Ok(()), File::sync_all)
                    .map_err(unknown)?;
                Ok(op)
            }),
            1 | 2 => attempt(history, process, Growing::Close { file, to }, |op| {
                open.take()
                    .map_or(Ok(()), |open| {
                        nix::unistd::close(open).map_err(io::Error::from)
                    })
                    .map_err(unknown)?;
                Ok(op)
            }),
            _ => true,
        };
        if !confirmed {
            return;
        }
    }
}

/// Files that are replaced by newer versions of themselves, and readers on both mounts.
pub(crate) fn publish(roots: &Roots, seed: u64, history: &Arc<Recorder>, crew: &mut Crew) {
    const FILES: u64 = 3;
    for slot in 0..roots.len() {
        let (mut random, mut version) = (StdRng::seed_from_u64(seed ^ slot as u64), 0);
        let (at, writes) = (Arc::clone(roots), Arc::clone(history));
        crew.hire(&format!("publishes-{slot}"), move |process| {
            version += 1;
            let file = slot as u64 * FILES + random.random_range(0..FILES);
            let root = at[slot].read().clone();
            attempt(&writes, process, Op::Write { file, version }, |op| {
                let new = root.join(format!("publish-{file}.new"));
                let write = || {
                    let mut written = File::create(&new)?;
                    written.write_all(&content(file, version, &LENGTHS))?;
                    written.sync_all()?;
                    fs::rename(&new, root.join(format!("publish-{file}")))
                };
                write().map_err(unknown)?;
                Ok(op)
            });
        });
        let mut random = StdRng::seed_from_u64(!seed ^ slot as u64);
        let (at, history) = (Arc::clone(roots), Arc::clone(history));
        crew.hire(&format!("looks-{slot}"), move |process| {
            let file = random.random_range(0..FILES * at.len() as u64);
            let root = at[slot].read().clone();
            attempt(
                &history,
                process,
                Op::Read {
                    file,
                    version: None,
                },
                |_| {
                    let bytes = content_of(&root, &format!("publish-{file}"))?;
                    let version = bytes.map_or(0, |bytes| version_of(file, &bytes, &LENGTHS));
                    Ok(Op::Read {
                        file,
                        version: Some(version),
                    })
                },
            );
        });
    }
}

const COUNTER: &str = "counter";

/// A counter under flock(2).
pub(crate) fn counter(roots: &Roots, history: &Arc<Recorder<Counting>>, crew: &mut Crew) {
    for name in 0..2 * roots.len() {
        let (at, history) = (Arc::clone(roots), Arc::clone(history));
        crew.hire(&format!("counts-{name}"), move |process| {
            let path = at[name % at.len()].read().join(COUNTER);
            attempt(
                &history,
                process,
                Counting::Add {
                    file: 0,
                    found: None,
                },
                |_| {
                    let count = |open: &File, found: u64| {
                        open.write_all_at(&(found + 1).to_be_bytes(), 0)?;
                        // A mount that is killed later takes nothing with it.
                        open.sync_all()
                    };
                    let found = locked(&path, count).map_err(unknown)?;
                    Ok(Counting::Add {
                        file: 0,
                        found: Some(found),
                    })
                },
            );
        });
    }
}

/// What each mount finds at the end; it must find something.
pub(crate) fn last_count(roots: &Roots, history: &Recorder<Counting>) -> Verdict {
    let unread = |(slot, root): &(usize, &RwLock<PathBuf>)| {
        let path = root.read().join(COUNTER);
        !attempt(
            history,
            &format!("ends-{slot}"),
            Counting::Last {
                file: 0,
                found: None,
            },
            |_| {
                let found = locked(&path, |_, _| Ok(())).map_err(nothing)?;
                Ok(Counting::Last {
                    file: 0,
                    found: Some(found),
                })
            },
        )
    };
    let cases = roots
        .iter()
        .enumerate()
        .filter(unread)
        .map(|(slot, _)| format!("mount {slot} can't read the counter"));
    Verdict::of(cases.collect())
}

/// Reads the counter under its lock, and does something with it before the lock is given back.
fn locked(path: &Path, then: impl FnOnce(&File, u64) -> io::Result<()>) -> io::Result<u64> {
    let open = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    // flock(2); closing the file gives the lock back.
    open.lock()?;
    let mut bytes = [0; 8];
    let found = match open.read_at(&mut bytes, 0)? {
        8 => u64::from_be_bytes(bytes),
        _ => 0,
    };
    then(&open, found)?;
    Ok(found)
}
