//! Sends the requests of a warm-up to a mount.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use blockstore::store::warmup::{Action, Tier};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::show::failure::{Outcome, While};
use crate::target::control::{self, Answer, Question, Warmed};
use crate::target::mounts::MountNote;

/// Bytes per read through a mount of an earlier release: a segment's worth.
const READ_BYTES: usize = 4 << 20;

pub(super) struct Mount {
    pub(super) note: MountNote,
    device: u64,
    /// It is of a release whose cache can only be filled by reading, and cannot be checked.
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

    /// Applies `action` to `bytes` of a file. Returns `None` if the mount is outdated.
    pub(super) fn apply(
        &self,
        path: &Path,
        bytes: Range<u64>,
        action: Action,
        tier: Tier,
    ) -> io::Result<Option<Warmed>> {
        // Opening it makes another mount flush what it has written and closed.
        let mut file = File::open(path)?;
        if self.is_outdated {
            if action == Action::Fill {
                // Otherwise the kernel would serve the read, and the mount would see nothing.
                drop_kernel_pages(&file, &bytes)?;
                file.seek(SeekFrom::Start(bytes.start))?;
                let part = file.take(bytes.end - bytes.start);
                io::copy(
                    &mut BufReader::with_capacity(READ_BYTES, part),
                    &mut io::sink(),
                )?;
            }
            return Ok(None);
        }
        let stat = file.metadata()?;
        if stat.dev() != self.device {
            return Err(io::Error::other("it is no longer in the same mount"));
        }
        if (action, tier) == (Action::Evict, Tier::Local) {
            drop_kernel_pages(&file, &bytes)?;
        }
        let question = Question::Warmup {
            inode: stat.ino(),
            bytes,
            action,
            tier,
        };
        let warmed = ask(&self.note, question)?.warmed;
        let warmed = warmed.ok_or_else(|| io::Error::other("the mount sent no result"))?;
        warmed.map(Some).map_err(io::Error::other)
    }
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
