//! Workloads through two mounts of the volume, as programs see it: what one closed or synced, the other finds when it opens.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use heliofs_jepsen::stream::{self, Found, Growing};
use heliofs_jepsen::{Recorder, Verdict};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::harness::crew::{Crew, Lost, attempt};
use crate::harness::mode::Mode;
use crate::harness::probe::{UPLOADED_BYTES, write_and_close};
use crate::harness::site::Roots;

/// Of files that are written whole: inline for good, inline until they are moved, and uploaded.
pub(crate) const LENGTHS: [u64; 4] = [100, 3_000, 70_000, 600_000];

/// One length for each of those three ways, for workloads that write many files.
pub(super) const SHORT_LENGTHS: [u64; 3] = [100, 9_000, UPLOADED_BYTES as u64];

/// Who changes something and is told of an error knows nothing.
pub(super) fn unknown(error: io::Error) -> Lost {
    Lost::Unknown(error.to_string())
}

/// Who only looks has changed nothing.
pub(super) fn nothing(error: io::Error) -> Lost {
    Lost::Nothing(error.to_string())
}

/// A whole file; `None`: there is none, though the volume is there.
pub(super) fn content_of(root: &Path, name: &str) -> Result<Option<Vec<u8>>, Lost> {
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

/// Files that lose their name on one mount while the other has them open.
pub(crate) fn unlinked(
    roots: &Roots,
    mode: Mode,
    history: &Arc<Recorder<Growing>>,
    crew: &mut Crew,
) {
    let (at, history, mut file) = (Arc::clone(roots), Arc::clone(history), 0);
    crew.hire("unlinks", move |process| {
        file += 1;
        let [here, there] =
            [file, file + 1].map(|it| at[it as usize % 2].read().join(format!("unlinked-{file}")));
        let to = SHORT_LENGTHS[file as usize % 3];
        let write = |op| {
            write_and_close(&here, &stream::text(file, 0, to))
                .map(|()| op)
                .map_err(unknown)
        };
        let sync = |op| {
            File::open(&here)
                .and_then(|it| it.sync_all())
                .map(|()| op)
                .map_err(unknown)
        };
        let confirm = || match mode {
            // The write has ended with a successful close.
            Mode::Strict => attempt(&history, process, Growing::Close { file, to }, Ok),
            Mode::Deferred => attempt(&history, process, Growing::Sync { file, to }, sync),
        };
        if !attempt(&history, process, Growing::Append { file, to }, write) || !confirm() {
            return;
        }
        attempt(
            &history,
            process,
            Growing::Read { file, found: None },
            |_| {
                let (mut open, mut bytes) = (File::open(&there).map_err(nothing)?, Vec::new());
                fs::remove_file(&here).map_err(nothing)?;
                // Time for whoever would take it for unused.
                std::thread::sleep(Duration::from_millis(file % 4 * 300));
                match open.read_to_end(&mut bytes) {
                    Err(error) if !is_gone(&error) => Err(nothing(error)),
                    _ => Ok(Growing::Read {
                        file,
                        found: Some(stream::found(file, &bytes)),
                    }),
                }
            },
        );
    });
}

fn is_gone(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle
    )
}
