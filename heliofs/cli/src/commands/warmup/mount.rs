//! Sends the requests of a warm-up to a mount.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use blockstore::store::warmup::{Action, Tier};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use super::Place;
use crate::locate::control::{self, Answer, Question, Warmed};
use crate::locate::mounts::MountNote;
use crate::show::failure::{Outcome, While};

/// Bytes per read through a mount of an earlier release: a segment's worth.
const READ_BYTES: usize = 4 << 20;

/// Counts the pages that a mount did not find in its caches.
const MISSES: &str = "heliofs_blockstore_miss_pages_total";

pub(super) struct Mount {
    pub(super) note: MountNote,
    device: u64,
    /// It is of a release whose cache can only be filled and checked by reading.
    pub(super) is_outdated: bool,
}

impl Mount {
    pub(super) fn contact(note: MountNote, device: u64) -> Outcome<Self> {
        let is_outdated = match ask(&note, Question::CanWarmUp) {
            Ok(_) => false,
            Err(error)
                if control::is_no_answer(&error) || error.kind() == io::ErrorKind::NotFound =>
            {
                true
            }
            Err(error) => {
                return Err(error).while_(format!(
                    "contact the mount at {}",
                    note.mount_point.display()
                ));
            }
        };
        Ok(Self {
            note,
            device,
            is_outdated,
        })
    }

    /// Applies `action` to `bytes` of a file. Filling an outdated mount has no result.
    pub(super) fn apply(
        &self,
        path: &Path,
        bytes: Range<u64>,
        action: Action,
        place: Place,
    ) -> io::Result<Option<Warmed>> {
        // Opening it makes another mount flush what it has written and closed.
        let file = File::open(path)?;
        if self.is_outdated {
            return match action {
                Action::Fill => read(&file, &bytes).map(|()| None),
                Action::Check => self.check_by_reading(&file, &bytes).map(Some),
                Action::Evict => Err(io::ErrorKind::Unsupported.into()),
            };
        }
        let stat = file.metadata()?;
        if stat.dev() != self.device {
            return Err(io::Error::other("it is no longer in the same mount"));
        }
        if (action, place) == (Action::Evict, Place::Cache(Tier::Local)) {
            drop_kernel_pages(&file, &bytes)?;
        }
        let question = match place {
            Place::Cache(tier) => Question::Warmup {
                inode: stat.ino(),
                bytes,
                action,
                tier,
            },
            Place::Replica => Question::Replicate {
                inode: stat.ino(),
                bytes,
                only_check: action == Action::Check,
            },
        };
        let warmed = match ask(&self.note, question) {
            Err(error) if place == Place::Replica && control::is_no_answer(&error) => {
                return Err(io::Error::other(
                    "its mount does not support --replica; run `heliofs upgrade` on it",
                ));
            }
            answer => answer?.warmed,
        };
        let warmed = warmed.ok_or_else(|| io::Error::other("the mount sent no result"))?;
        warmed.map(Some).map_err(io::Error::other)
    }

    /// Downloads for other readers count too, so this may report too much as missing.
    fn check_by_reading(&self, file: &File, bytes: &Range<u64>) -> io::Result<Warmed> {
        let before = self.misses()?;
        read(file, bytes)?;
        let is_cached = self.misses()? == before;
        Ok(Warmed {
            missing_bytes: if is_cached {
                0
            } else {
                bytes.end - bytes.start
            },
            placement: 0,
            has_copier: false,
        })
    }

    /// The samples of [`MISSES`].
    fn misses(&self) -> io::Result<String> {
        let counts = match ask(&self.note, Question::Counts) {
            Err(error) if control::is_no_answer(&error) || control::takes_none(&error) => None,
            answer => answer?.counts,
        };
        let lines = counts.as_deref().unwrap_or_default().lines();
        let samples: String = lines.filter(|it| it.starts_with(MISSES)).collect();
        if samples.is_empty() {
            return Err(io::Error::other(
                "it was read, but the mount cannot confirm that it is cached until you mount again",
            ));
        }
        Ok(samples)
    }
}

fn read(mut file: &File, bytes: &Range<u64>) -> io::Result<()> {
    // Otherwise the kernel would serve the read, and the mount would see nothing.
    drop_kernel_pages(file, bytes)?;
    file.seek(SeekFrom::Start(bytes.start))?;
    let mut part = BufReader::with_capacity(READ_BYTES, file.take(bytes.end - bytes.start));
    io::copy(&mut part, &mut io::sink()).map(drop)
}

/// A worker that hands the mount over closes its connections, so its successor is asked too.
fn ask(note: &MountNote, question: Question) -> io::Result<Answer> {
    match control::ask(note, question.clone()) {
        Err(error) if control::is_no_answer(&error) => control::ask(note, question),
        answer => answer,
    }
}

fn drop_kernel_pages(file: &File, bytes: &Range<u64>) -> io::Result<()> {
    let (offset, length) = (bytes.start as i64, (bytes.end - bytes.start) as i64);
    Ok(posix_fadvise(
        file,
        offset,
        length,
        PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    )?)
}
