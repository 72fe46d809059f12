//! Drops the write that a power cut has torn, before RocksDB opens its files.
//!
//! RocksDB either rejects a last record with a wrong checksum, or drops everything behind the first
//! bad one. The log's writer syncs each record before it begins the next, so only the last one can be
//! unfinished. It is then cut short, or its missing sectors read as zeros. All else is damage.
//! A log may also end in [zeros](super::zeros) that no write has reached.
//!
//! The format is described in RocksDB's `db/log_format.h`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crc_fast::CrcAlgorithm;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

use super::OpenError;

const BLOCK: usize = 32 << 10;
/// A fragment begins with its checksum, its length and its type.
const HEADER: usize = 7;
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;

/// A disk writes this many bytes atomically.
const SECTOR: usize = 512;

/// A record whose fragments are all valid.
struct Record {
    /// Its first bytes. In a write-ahead log, they number its operations.
    start: [u8; 12],
    end: usize,
}

impl Record {
    /// The sequence number of its first operation.
    fn sequence(&self) -> u64 {
        let [sequence @ .., _, _, _, _] = self.start;
        u64::from_le_bytes(sequence)
    }

    /// That of the next record.
    fn next_sequence(&self) -> u64 {
        let [.., a, b, c, d] = self.start;
        self.sequence()
            .wrapping_add(u32::from_le_bytes([a, b, c, d]).into())
    }
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|it| *it == 0)
}

/// The type and the content of the valid fragment at `at`.
fn fragment(file: &[u8], at: usize) -> Option<(u8, &[u8])> {
    let block = file.get(at..file.len().min((at + 1).next_multiple_of(BLOCK)))?;
    let [a, b, c, d, low, high, kind] = *block.first_chunk()?;
    let length = usize::from(u16::from_le_bytes([low, high]));
    let covered = block.get(HEADER - 1..HEADER + length)?;
    let is_valid = (FULL..=LAST).contains(&kind) && checksum(covered) == [a, b, c, d];
    is_valid.then(|| (kind, &covered[1..]))
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    let crc = crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32;
    crc.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

/// A block is padded where it has no room for a header.
fn skip_padding(at: usize) -> usize {
    if BLOCK - at % BLOCK < HEADER {
        at.next_multiple_of(BLOCK)
    } else {
        at
    }
}

fn record(file: &[u8], mut at: usize) -> Option<Record> {
    let (mut start, mut filled, mut expected) = ([0; 12], 0, [FIRST, FULL]);
    loop {
        at = skip_padding(at);
        let (kind, content) = fragment(file, at).filter(|it| expected.contains(&it.0))?;
        for (to, from) in start.iter_mut().skip(filled).zip(content) {
            *to = *from;
        }
        (at, filled) = (at + HEADER + content.len(), filled + content.len());
        if kind == expected[1] {
            return Some(Record { start, end: at });
        }
        expected = [MIDDLE, LAST];
    }
}

/// The last record that only valid ones precede, and where that begins.
fn last_intact(file: &[u8]) -> Option<(usize, Record)> {
    let first = record(file, 0).map(|it| (0, it));
    std::iter::successors(first, |(_, it)| Some((it.end, record(file, it.end)?))).last()
}

/// Whether the bytes from `from` on are one record that lacks only its end or whole sectors.
fn is_unfinished(file: &[u8], from: usize) -> bool {
    let lacks_sector = |start: usize, end: usize| {
        let mut sectors = (start / SECTOR * SECTOR..end).step_by(SECTOR);
        sectors.any(|at| is_zero(&file[at.max(from)..file.len().min(at + SECTOR)]))
    };
    let (mut at, mut expected) = (skip_padding(from), [FIRST, FULL]);
    while let Some(&[.., low, high, kind]) = file.get(at..at + HEADER) {
        let block_end = (at + 1).next_multiple_of(BLOCK);
        if !lacks_sector(at, at + HEADER) {
            let end = at + HEADER + usize::from(u16::from_le_bytes([low, high]));
            let is_last = kind == expected[1] && end <= block_end;
            let is_plausible = is_last || kind == expected[0] && end == block_end;
            if !is_plausible || end > file.len() {
                return is_plausible;
            }
            if fragment(file, at).is_none() && !lacks_sector(at, end) {
                return false;
            }
            if is_last {
                return is_zero(&file[end..]);
            }
        }
        (at, expected) = (block_end, [MIDDLE, LAST]);
    }
    true
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Whole,
    /// The bytes from this offset on are an unfinished write.
    Torn(usize),
    /// The record at this offset is bad, although it was durable once.
    Damaged(usize),
}

/// With `is_log`, the file is a write-ahead log, and otherwise a manifest.
fn judge(file: &[u8], is_log: bool) -> Verdict {
    let last = last_intact(file);
    let intact = last.as_ref().map_or(0, |(_, it)| it.end);
    // A torn record may carry a user's file that is itself a RocksDB log. A record of this log
    // continues its sequence numbers, each of which takes more than a byte.
    let is_own = |at: usize, found: Record| {
        last.as_ref()
            .filter(|_| is_log)
            .is_none_or(|(last_at, last)| {
                let operations = found.sequence().checked_sub(last.sequence());
                operations.is_some_and(|it| it <= (at - last_at) as u64)
            })
    };
    let is_valid = |at| record(file, at).is_some_and(|it| is_own(at, it));
    // A process can die in the middle of a write over zeros, which then ends within a sector.
    let is_cut_short = || {
        let written = file.iter().rposition(|it| *it != 0).map_or(0, |at| at + 1);
        is_log && is_unfinished(&file[..written], intact)
    };
    if intact == file.len() || is_log && intact > 0 && is_zero(&file[intact..]) {
        Verdict::Whole
    } else if (is_unfinished(file, intact) || is_cut_short()) && !(intact..file.len()).any(is_valid)
    {
        Verdict::Torn(intact)
    } else {
        Verdict::Damaged(intact)
    }
}

/// A missing file is empty. It belongs to a new database, or RocksDB reports it.
fn read(path: &Path) -> Result<Vec<u8>, OpenError> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        read => read.map_err(OpenError::io(format!("read {}", path.display()))),
    }
}

/// Files with the length that they should have.
type Cuts = Vec<(PathBuf, usize)>;

/// RocksDB reports the damage of a manifest by itself.
fn torn_manifest(database: &Path) -> Result<Cuts, OpenError> {
    let current = read(&database.join("CURRENT"))?;
    let name = String::from_utf8_lossy(&current);
    let path = database.join(name.trim_end());
    if path.is_file()
        && let Verdict::Torn(length @ 1..) = judge(&read(&path)?, false)
    {
        return Ok(vec![(path, length)]);
    }
    Ok(Vec::new())
}

/// The write-ahead logs, the oldest first.
pub(super) fn logs(database: &Path) -> io::Result<Vec<PathBuf>> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(database)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|it| it.to_str());
        let number = name.and_then(|it| it.strip_suffix(".log")?.parse::<u64>().ok());
        logs.extend(number.map(|number| (number, path)));
    }
    logs.sort();
    Ok(logs.into_iter().map(|(_, path)| path).collect())
}

fn torn_logs(database: &Path) -> Result<Cuts, OpenError> {
    let damaged = |path: &Path, at| {
        let path = path.display();
        OpenError::Damaged(format!(
            "{path} has a bad record at byte {at}, which is no unfinished write"
        ))
    };
    let mut cuts = Cuts::new();
    // A log that ends in zeros, where they begin, and the sequence number that must come next.
    let mut open_end: Option<(PathBuf, usize, u64)> = None;
    for path in logs(database).map_err(OpenError::io("list the log's files"))? {
        let file = read(&path)?;
        if let Some(first) = record(&file, 0) {
            if let Some((earlier, at)) = cuts.first() {
                return Err(damaged(earlier, *at));
            }
            if let Some((earlier, at, next)) = open_end.take()
                && next != first.sequence()
            {
                return Err(damaged(&earlier, at));
            }
        }
        match judge(&file, true) {
            Verdict::Whole => {
                if let Some((_, last)) = last_intact(&file).filter(|it| it.1.end < file.len()) {
                    open_end = Some((path, last.end, last.next_sequence()));
                }
            }
            Verdict::Torn(length) => cuts.push((path, length)),
            Verdict::Damaged(at) => return Err(damaged(&path, at)),
        }
    }
    Ok(cuts)
}

/// Takes RocksDB's lock. Returns `None` if the database is open.
fn lock(database: &Path) -> io::Result<Option<File>> {
    let file = File::options()
        .create(true)
        .append(true)
        .open(database.join("LOCK"))?;
    let whole = libc::flock {
        l_type: libc::F_WRLCK as _,
        l_whence: libc::SEEK_SET as _,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    // Unlike the kind that RocksDB takes, this lock also conflicts within one process.
    match fcntl(&file, FcntlArg::F_OFD_SETLK(&whole)) {
        Ok(_) => Ok(Some(file)),
        Err(nix::Error::EAGAIN | nix::Error::EACCES) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

fn repair(database: &Path, find: fn(&Path) -> Result<Cuts, OpenError>) -> Result<(), OpenError> {
    if !database.is_dir() || find(database).is_ok_and(|cuts| cuts.is_empty()) {
        return Ok(());
    }
    // A write of a running node looks unfinished too. RocksDB then reports that it is in use.
    let Some(_lock) = lock(database).map_err(OpenError::io("lock the database"))? else {
        return Ok(());
    };
    for (path, length) in find(database)? {
        tracing::warn!(file = %path.display(), at = length, "dropping an unfinished last write");
        let cut = File::options().write(true).open(&path).and_then(|file| {
            file.set_len(length as u64)?;
            file.sync_all()
        });
        cut.map_err(OpenError::io(format!("truncate {}", path.display())))?;
    }
    Ok(())
}

/// Drops the unfinished last record of a database's manifest.
pub(super) fn drop_from_manifest(database: &Path) -> Result<(), OpenError> {
    repair(database, torn_manifest)
}

/// Drops the unfinished last record of a database's write-ahead log.
///
/// Errors: `Damaged` if another record is bad. Nothing is changed then.
pub(super) fn drop_from_logs(database: &Path) -> Result<(), OpenError> {
    repair(database, torn_logs)
}

#[cfg(test)]
mod tests;
