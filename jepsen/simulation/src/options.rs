//! The options of a simulated mount. More than half of all mounts have those of `heliofs mount`.

use std::sync::OnceLock;
use std::time::Duration;

use heliofs_proto::inline::FLUSH_BYTES_DEFAULT;
use heliofs_vfs::FsOptions;
use meta_client::SessionOptions;

/// Values of `--inline-max` with which none, some or all of the programs' lengths commit inline.
const INLINE_MAXES: [u64; 3] = [0, 8 << 10, 128 << 10];

/// A process runs one schedule.
pub(crate) static SEED: OnceLock<u64> = OnceLock::new();

/// Whether all mounts of this schedule keep the defaults, as they do with an odd seed. If each mount
/// chose for itself, two deferring mounts would rarely meet.
pub(crate) fn keeps_defaults() -> bool {
    SEED.get().is_some_and(|seed| seed % 2 == 1)
}

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Options {
    pub(crate) defer_close: bool,
    pub(crate) defer_names: bool,
    pub(crate) takes_directories: bool,
    pub(crate) inline_max: u64,
    pub(crate) burst_changes: u32,
    pub(crate) io_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        let options = FsOptions::default();
        Self {
            defer_close: options.defer_close,
            defer_names: options.defer_names,
            takes_directories: true,
            inline_max: FLUSH_BYTES_DEFAULT,
            burst_changes: options.burst_changes,
            io_timeout: SessionOptions::default().op_deadline,
        }
    }
}

impl Options {
    /// The seed chooses them.
    pub(crate) fn any() -> Self {
        if keeps_defaults() || rand::random_ratio(1, 6) {
            return Self::default();
        }
        Self {
            defer_close: rand::random_ratio(5, 6),
            defer_names: rand::random_ratio(5, 6),
            ..Self::deferred()
        }
    }

    /// With `--deferred`. The seed chooses the others.
    pub(crate) fn deferred() -> Self {
        Self {
            defer_close: true,
            defer_names: true,
            takes_directories: rand::random_ratio(9, 10),
            inline_max: INLINE_MAXES[rand::random_range(0..INLINE_MAXES.len())],
            burst_changes: rand::random_range(0..3),
            ..Self::default()
        }
    }

    /// For a mount with `--writeback`.
    pub(crate) fn staging() -> Self {
        Self {
            defer_names: rand::random_ratio(5, 6),
            ..Self::deferred()
        }
    }
}
