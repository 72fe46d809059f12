//! Copies and compares the content of regular files, and keeps their holes.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::doing;

const PIECE_BYTES: u64 = 1 << 20;

/// A run of so many zeros becomes a hole, because NFSv3 and some FUSE file systems do not reveal
/// where their holes are. Shorter runs would fragment the copy.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Is called before each read of the source with its size, and may delay or stop it.
pub(super) type Admit<'a> = &'a dyn Fn(usize) -> io::Result<()>;

/// Copies `source`, which had the attributes `stat`, into the empty file `copy`.
///
/// Errors: `UnexpectedEof` if the source became shorter.
pub(super) fn copy(source: &File, stat: &Metadata, copy: &File, admit: Admit) -> io::Result<()> {
    let mut buffer = vec![0; stat.len().min(PIECE_BYTES) as usize];
    let (mut offset, mut written) = (0, 0);
    while let Some(data) = next_data(source, stat, offset).map_err(doing("read it"))? {
        offset = data.end;
        for (start, length) in pieces(data) {
            let piece = &mut buffer[..length];
            admit(length)?;
            source
                .read_exact_at(piece, start)
                .map_err(doing("read it"))?;
            for run in nonzero_runs(piece) {
                let at = start + run.start as u64;
                written = start + run.end as u64;
                copy.write_all_at(&piece[run], at)
                    .map_err(doing("write its copy"))?;
            }
        }
    }
    if written < stat.len() {
        copy.set_len(stat.len()).map_err(doing("write its copy"))?;
    }
    Ok(())
}

/// Whether two files of `bytes` bytes have the same content.
pub(super) fn equal(source: &File, copy: &File, bytes: u64, admit: Admit) -> io::Result<bool> {
    let mut ours = vec![0; bytes.min(PIECE_BYTES) as usize];
    let mut theirs = ours.clone();
    for (start, length) in pieces(0..bytes) {
        let (ours, theirs) = (&mut ours[..length], &mut theirs[..length]);
        admit(length)?;
        source
            .read_exact_at(ours, start)
            .map_err(doing("read it"))?;
        copy.read_exact_at(theirs, start)
            .map_err(doing("read its copy"))?;
        if ours != theirs {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The start and the length of each read of `range`.
fn pieces(range: Range<u64>) -> impl Iterator<Item = (u64, usize)> {
    let end = range.end;
    let starts = range.step_by(PIECE_BYTES as usize);
    starts.map(move |start| (start, (end - start).min(PIECE_BYTES) as usize))
}

/// The next range from `offset` on that may hold data.
fn next_data(file: &File, stat: &Metadata, offset: u64) -> io::Result<Option<Range<u64>>> {
    let rest = Some(offset..stat.len()).filter(|rest| !rest.is_empty());
    // The two calls are worth their round trips only if there can be a large hole.
    if rest.is_none() || (stat.len() <= PIECE_BYTES && stat.blocks() * 512 >= stat.len()) {
        return Ok(rest);
    }
    let start = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => return Ok(None),
        Err(Errno::INVAL | Errno::NOTSUP) => return Ok(rest),
        start => start?,
    };
    let end = rustix::fs::seek(file, SeekFrom::Hole(start))?.max(start + 1);
    Ok(Some(start..end.min(stat.len())).filter(|data| !data.is_empty()))
}

fn nonzero_runs(piece: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (index, block) in piece.chunks(ZEROS.len()).enumerate() {
        let start = index * ZEROS.len();
        match runs.last_mut() {
            _ if block == ZEROS => {}
            Some(run) if run.end == start => run.end += block.len(),
            _ => runs.push(start..start + block.len()),
        }
    }
    runs
}
