//! Sizes RocksDB's background work and table cache for the machine.

use nix::sys::resource::{Resource, getrlimit};
use rocksdb::Options;

/// Tables are written back in steps of this size. Otherwise a whole table reaches the disk at once
/// when it is closed, and the syncs of the log queue behind it.
const WRITE_BACK_BYTES: u64 = 1 << 20;

/// The options that the log and the state have in common.
///
/// All databases of a process share RocksDB's threads. There are at least two of each kind, so that
/// the log does not wait for a long job of the state.
pub(super) fn options() -> Options {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let compactions = (cores / 2).clamp(2, 16);
    let jobs = format!("max_background_flushes=2;max_background_compactions={compactions}");
    let mut options = Options::default()
        .get_options_from_string(jobs)
        .expect("RocksDB has these options");
    options.set_bytes_per_sync(WRITE_BACK_BYTES);
    options.set_keep_log_file_num(2);
    options
}

/// How many of the state's tables stay open. Most descriptors are left for connections. The upper
/// limit covers 1 TiB, and bounds the memory of open tables.
pub(super) fn open_tables() -> i32 {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft);
    (limit / 4).clamp(64, 16_384) as i32
}
