//! Keeps zeros behind the end of RocksDB's write-ahead log, so that a small write only overwrites.
//!
//! A sync of a file that has grown must also store its length and its new blocks, which costs a
//! second write and a second flush of the device. RocksDB writes at its own offset and not at the
//! end of the file, it skips zeros when it reads, and it truncates a file that it closes. Zeros are
//! only ever appended, so they cannot replace a record.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use super::torn;

/// The sync that stores these takes a few times as long as others, and about a thousand follow it.
/// This is far less than RocksDB's write buffer of 1 MiB, so a record that needs several writes
/// reaches past the zeros with its first. `torn` can then tell that it was cut short.
const ZEROS_BYTES: usize = 256 << 10;

/// For a larger record, writing each byte twice would cost more than the second flush.
const RECORD_BYTES_MAX: usize = 32 << 10;

/// A record's header, and room for a second one where it crosses a block.
const HEADERS_BYTES: usize = 14;

/// See the module. Its count is an estimate, which affects only speed.
#[derive(Default)]
pub(super) struct Zeros {
    left: usize,
}

impl Zeros {
    /// Prepares the newest log of `database` for a record with this many bytes. The record's sync
    /// stores the zeros too.
    pub(super) fn prepare(&mut self, database: &Path, bytes: usize) -> io::Result<()> {
        let needs_more = self.left < bytes + HEADERS_BYTES && bytes <= RECORD_BYTES_MAX;
        self.left += usize::from(needs_more) * ZEROS_BYTES;
        self.left = self.left.saturating_sub(bytes + HEADERS_BYTES / 2);
        if needs_more && let Some(newest) = torn::logs(database)?.pop() {
            let mut file = File::options().append(true).open(newest)?;
            file.write_all(&vec![0; ZEROS_BYTES])?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use rocksdb::{DB, IteratorMode, WriteBatch};

    use super::*;

    #[test]
    fn small_records_overwrite_zeros_and_a_copy_of_the_open_log_has_them_all() {
        let (directory, mut zeros) = (tempfile::tempdir().unwrap(), Zeros::default());
        let db = DB::open_default(directory.path()).unwrap();
        let log = torn::logs(directory.path()).unwrap().pop().unwrap();
        let mut lengths = BTreeSet::new();
        for key in 0..600_u32 {
            let mut batch = WriteBatch::default();
            batch.put(key.to_be_bytes(), [0x55; 1000]);
            zeros
                .prepare(directory.path(), batch.size_in_bytes())
                .unwrap();
            db.write(batch).unwrap();
            lengths.insert(fs::metadata(&log).unwrap().len() as usize);
        }
        assert_eq!(
            Vec::from_iter(lengths),
            [1, 2, 3].map(|it| it * ZEROS_BYTES)
        );

        // Earlier releases open such a log without looking at it first.
        for is_checked in [false, true] {
            let copy = tempfile::tempdir().unwrap();
            for file in fs::read_dir(directory.path()).unwrap().map(Result::unwrap) {
                fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
            }
            if is_checked {
                torn::drop_from_logs(copy.path()).unwrap();
            }
            let mut options = rocksdb::Options::default();
            options.set_wal_recovery_mode(rocksdb::DBRecoveryMode::TolerateCorruptedTailRecords);
            let recovered = DB::open(&options, copy.path()).unwrap();
            assert_eq!(recovered.iterator(IteratorMode::Start).count(), 600);
        }
    }
}
