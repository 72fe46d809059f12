//! Copies and compares the content of regular files, and keeps their holes.

use std::io;
use std::ops::Range;

use heliofs_vfs::fs::data::Seek;

use super::doing;
use crate::sync::files::{File, Stat};

const PIECE_BYTES: u64 = 1 << 20;

/// A run of so many zeros becomes a hole, because NFSv3 and some FUSE file systems do not reveal
/// where their holes are. Shorter runs would fragment the copy.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Is called before each read of the source with its size, and may delay or stop it.
pub(super) type Admit<'a> = &'a dyn Fn(usize) -> io::Result<()>;

/// Copies `source`, which had the attributes `stat`, into the empty file `copy`.
///
/// Errors: `UnexpectedEof` if the source became shorter.
pub(super) fn copy(source: &File, stat: &Stat, copy: &File, admit: Admit) -> io::Result<()> {
    let (mut offset, mut written) = (0, 0);
    while let Some(data) = next_data(source, stat, offset).map_err(doing("read it"))? {
        offset = data.end;
        for (start, length) in pieces(data) {
            admit(length)?;
            let piece = source.read(start, length).map_err(doing("read it"))?;
            for run in nonzero_runs(&piece) {
                let at = start + run.start as u64;
                written = start + run.end as u64;
                copy.write(at, piece.slice(run))
                    .map_err(doing("write its copy"))?;
            }
        }
    }
    if written < stat.len {
        copy.set_len(stat.len).map_err(doing("write its copy"))?;
    }
    Ok(())
}

/// Whether two files of `bytes` bytes have the same content.
pub(super) fn equal(source: &File, copy: &File, bytes: u64, admit: Admit) -> io::Result<bool> {
    for (start, length) in pieces(0..bytes) {
        admit(length)?;
        let ours = source.read(start, length).map_err(doing("read it"))?;
        let theirs = copy.read(start, length).map_err(doing("read its copy"))?;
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
fn next_data(file: &File, stat: &Stat, offset: u64) -> io::Result<Option<Range<u64>>> {
    let rest = Some(offset..stat.len).filter(|rest| !rest.is_empty());
    // The two calls are worth their round trips only if there can be a large hole.
    if rest.is_none() || (stat.len <= PIECE_BYTES && stat.allocated >= stat.len) {
        return Ok(rest);
    }
    let start = match file.seek(offset, Seek::Data) {
        Ok(start) => start,
        Err(error) => match error.raw_os_error() {
            Some(libc::ENXIO) => return Ok(None),
            Some(libc::EINVAL | libc::ENOTSUP) => return Ok(rest),
            _ => return Err(error),
        },
    };
    let end = file.seek(start, Seek::Hole)?.max(start + 1);
    Ok(Some(start..end.min(stat.len)).filter(|data| !data.is_empty()))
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
