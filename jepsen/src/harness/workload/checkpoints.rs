//! Each mount saves files without fsync, in every way to publish one. The other mount reads them.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use heliofs_jepsen::checkpoints::{self, Checkpoint, Found, Method};
use heliofs_jepsen::{Recorder, Verdict, stream};
use rand::RngExt;

use super::files::{SHORT_LENGTHS, content_of, nothing, unknown};
use super::{Judge, Stage};
use crate::harness::crew::{Lost, attempt};
use crate::harness::hosts::MOUNTS;
use crate::harness::probe::write_and_close;
use crate::harness::site::Roots;

const METHODS: [Method; 4] = [
    Method::InPlace,
    Method::Rename,
    Method::Link,
    Method::RenameAncestor,
];

/// The path of the file inside a directory that is renamed.
const NESTED: &str = "shard/weights";

/// A writer moves on to a new directory after this many files, so that some are delegated to it.
const FILES_PER_DIRECTORY: u64 = 50;

/// For each mount, the number of saves that have ended.
type Progress = Arc<[AtomicU64; MOUNTS]>;

/// The file with this number among those that the mount in `slot` writes.
#[derive(Clone, Copy)]
struct Saved {
    slot: usize,
    number: u64,
}

pub(super) fn begin(stage: &mut Stage<'_>) -> io::Result<Judge> {
    let roots = stage.site.roots();
    stage.record(hire, move |history, progress, end| {
        let readable = end.last(|| last_reads(&roots, history, &progress));
        Ok(readable.and(checkpoints::check(&history.history(), &end.absences)?))
    })
}

fn hire(stage: &mut Stage<'_>, history: &Arc<Recorder<Checkpoint>>) -> Progress {
    let progress = Progress::default();
    let site = stage.site;
    let shared = || (site.roots(), Arc::clone(history), Arc::clone(&progress));
    for slot in 0..MOUNTS {
        let ((roots, history, progress), mut random) = (shared(), stage.random());
        stage
            .crew
            .hire(&format!("checkpoints-{slot}"), move |process| {
                let number = progress[slot].load(Ordering::Relaxed);
                let saved = Saved { slot, number };
                let (root, syncs_directory) =
                    (roots[slot].read().clone(), random.random_ratio(1, 8));
                let save = Checkpoint::Save {
                    file: saved.id(),
                    method: saved.method(),
                    syncs_directory,
                };
                attempt(&history, process, save, |op| {
                    saved
                        .save(&root, syncs_directory)
                        .map(|()| op)
                        .map_err(unknown)
                });
                progress[slot].fetch_add(1, Ordering::Relaxed);
            });
        let ((roots, history, progress), mut random) = (shared(), stage.random());
        stage
            .crew
            .hire(&format!("restores-{slot}"), move |process| {
                // A read makes the writer flush, so most files are left alone for a crash to find.
                let ended = progress[slot].load(Ordering::Relaxed);
                if ended > 0 && random.random_ratio(1, 8) {
                    let number = ended.saturating_sub(random.random_range(1..10));
                    Saved { slot, number }.read(&roots, &history, process);
                }
            });
    }
    progress
}

fn last_reads(roots: &Roots, history: &Recorder<Checkpoint>, progress: &Progress) -> Verdict {
    let all = progress.iter().enumerate().flat_map(|(slot, ended)| {
        (0..ended.load(Ordering::Relaxed)).map(move |number| Saved { slot, number })
    });
    let unread = all.filter(|saved| !saved.read(roots, history, "ends"));
    Verdict::of(
        unread
            .map(|saved| format!("{} cannot be read", saved.name()))
            .collect(),
    )
}

impl Saved {
    fn id(self) -> u64 {
        self.number * MOUNTS as u64 + self.slot as u64
    }

    fn method(self) -> Method {
        METHODS[self.number as usize % METHODS.len()]
    }

    fn content(self) -> Vec<u8> {
        stream::text(self.id(), 0, SHORT_LENGTHS[self.number as usize % 3])
    }

    fn directory(self) -> String {
        format!(
            "checkpoints-{}-{}",
            self.slot,
            self.number / FILES_PER_DIRECTORY
        )
    }

    fn name(self) -> String {
        format!("{}/{}", self.directory(), self.id())
    }

    fn save(self, root: &Path, syncs_directory: bool) -> io::Result<()> {
        let (directory, target) = (root.join(self.directory()), root.join(self.name()));
        let (temporary, content) = (target.with_extension("tmp"), self.content());
        // `create_dir_all` would create the root on the local disk if the mount is gone.
        if !directory.try_exists()? {
            fs::create_dir(&directory)?;
        }
        match self.method() {
            Method::InPlace => write_and_close(&target, &content)?,
            Method::Rename => {
                write_and_close(&temporary, &content)?;
                fs::rename(&temporary, &target)?;
            }
            Method::Link => {
                write_and_close(&temporary, &content)?;
                fs::hard_link(&temporary, &target)?;
                fs::remove_file(&temporary)?;
            }
            Method::RenameAncestor => {
                let nested = temporary.join(NESTED);
                fs::create_dir(&temporary)?;
                fs::create_dir(nested.parent().expect("it is nested"))?;
                write_and_close(&nested, &content)?;
                fs::rename(&temporary, &target)?;
            }
        }
        if syncs_directory {
            File::open(&directory)?.sync_all()?;
        }
        Ok(())
    }

    /// Reads the file on the other mount. Returns whether that was possible.
    fn read(self, roots: &Roots, history: &Recorder<Checkpoint>, process: &str) -> bool {
        let root = roots[(self.slot + 1) % MOUNTS].read().clone();
        let read = |found| Checkpoint::Read {
            file: self.id(),
            found,
        };
        attempt(history, process, read(None), |_| {
            Ok(read(Some(self.find(&root)?)))
        })
    }

    fn find(self, root: &Path) -> Result<Found, Lost> {
        let was_published = root.join(self.name()).try_exists().map_err(nothing)?;
        let path = match self.method() {
            Method::RenameAncestor => format!("{}/{NESTED}", self.name()),
            _ => self.name(),
        };
        Ok(match content_of(root, &path)? {
            Some(found) if found == self.content() => Found::Whole,
            None if !was_published => Found::Missing,
            _ => Found::Incomplete,
        })
    }
}
