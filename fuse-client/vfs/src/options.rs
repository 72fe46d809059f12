//! Settings of the file system client: values only.

use std::path::PathBuf;
use std::time::Duration;

/// When reading a file updates its access time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AtimePolicy {
    /// Never.
    #[default]
    Off,
    /// When it is not newer than the last change, or older than a day; in the background.
    Relative,
    /// At the first read of each open file; in the background.
    Strict,
}

/// How the file system behaves below the kernel's view.
#[derive(Clone, Debug)]
pub struct FsOptions {
    /// Refuse every change.
    pub read_only: bool,
    /// Refuse every change while the volume is a mirror, and none once it is promoted.
    pub follow_promotion: bool,
    /// See [`AtimePolicy`].
    pub atime: AtimePolicy,
    /// Bytes per segment that large writes fill; the volume's setting.
    pub segment_bytes: u64,
    /// Uncommitted data is committed after this time, whether or not anybody asks.
    pub flush_age: Duration,
    /// `close` may return before the commit if the mount has the write delegation, reserved space
    /// and a short backlog. Otherwise it waits until the data is committed.
    pub defer_close: bool,
    /// Request directory delegations, and acknowledge namespace operations there before they commit.
    pub defer_names: bool,
    /// With `defer_names`, delegations are requested after this many operations in quick succession.
    pub burst_changes: u32,
    /// Largest read-ahead window of an open file, bytes; 0 turns read-ahead off. Below it the link to the bucket decides.
    pub read_ahead_bytes_max: u64,
    /// Whether this mount deletes dead segments from the bucket.
    pub delete_segments: bool,
    /// Where what fsync confirms is staged; `None`: nowhere.
    pub staging: Option<StagingOptions>,
    /// How this mount takes its turn at compacting sparse segments; `None`: it does not.
    pub compaction: Option<CompactionOptions>,
}

/// How a staging folder is used.
#[derive(Clone, Debug)]
pub struct StagingOptions {
    /// Created if missing.
    pub directory: PathBuf,
    /// Stage what is written. Otherwise only what an earlier mount has left is stored.
    pub active: bool,
    /// Staging stops when less than this part of the file system is free, 0.0..=1.0.
    pub free_ratio: f64,
    /// Staged data is uploaded after this time at the latest, if nobody asks for it earlier.
    pub upload_delay: Duration,
    /// Longest that another mount waits for a file with staged data while the bucket takes nothing of this mount. Who waits gets an
    /// error before, and may try again. `Duration::MAX` never gives up.
    pub recall_wait: Duration,
}

/// Compaction in the background.
#[derive(Clone, Debug)]
pub struct CompactionOptions {
    /// Between two looks for sparse segments, when there is nothing to do.
    pub pause: Duration,
    /// A segment is sparse when at most this part of its data lives. All others being fuller, what is stored stays below
    /// 100 / 70 of what lives.
    pub live_percent_max: u32,
    /// Bytes written per second at most, unless it is urgent.
    pub bytes_per_second: u64,
    /// … and when it is.
    pub urgent_bytes_per_second: u64,
    /// It is urgent when what is dead in sparse segments is more than this part of what lives in all.
    pub urgent_dead_percent: u64,
}

impl Default for CompactionOptions {
    fn default() -> Self {
        Self {
            pause: Duration::from_secs(60),
            live_percent_max: 70,
            bytes_per_second: 32 << 20,
            urgent_bytes_per_second: 256 << 20,
            urgent_dead_percent: 20,
        }
    }
}

impl Default for FsOptions {
    fn default() -> Self {
        Self {
            read_only: false,
            follow_promotion: false,
            atime: AtimePolicy::Off,
            segment_bytes: 4 << 20,
            flush_age: Duration::from_secs(1),
            defer_close: false,
            defer_names: false,
            burst_changes: 32,
            read_ahead_bytes_max: 32 << 20,
            delete_segments: true,
            staging: None,
            compaction: Some(CompactionOptions::default()),
        }
    }
}
