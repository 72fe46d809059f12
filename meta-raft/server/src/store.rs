//! What a node keeps on disk: two RocksDB instances, so that the log's syncs and the state's flushes don't meet.
//!
//! - [`identity`]: which node this disk belongs to
//! - [`log`]: `log/`: entries and vote, synced; `writer`: the thread that syncs; `zeros`: lets it overwrite; `torn`: drops a write that a power cut has torn
//! - [`state`]: `state-<n>/`: what the log has led to; no WAL, rebuilt from the log after a crash
//! - [`view`]: reads of the replicated records; `emptied`: what its scans need not walk over
//! - [`local`]: records of the cluster that no volume's history holds
//! - [`group`]: one applied group, written as one batch
//! - `copies`: what this region's bucket lacks; `copy_state`: what that comes to
//! - `kept`: inline data that a mirror keeps for segments which that bucket lacks
//! - `pins`: records held as they were at one position; `shown`: kept on disk, when that position stands still
//! - `changed`: what has changed since compaction last looked; `outcomes`: which commands were rejected
//! - `deletion_queue`: finds the oldest segment that waits for deletion
//! - `dirty`: segments that proxies have yet to upload
//! - `backups`: what a backup retains; `scratch`: a temporary database into which one is replayed
//! - `seal`: secrets at rest
//! - `scrub`: sums of the records, recomputed
//! - `mirrors`: what the state knows of mirrors of its volumes, and of those that are mirrors
//! - [`digests`]: sums per volume, kept as changes are applied
//! - [`directory`]: which `state-<n>` is live, and how another takes its place

mod backups;
mod changed;
mod copies;
mod copy_state;
mod deletion_queue;
pub mod digests;
pub mod directory;
mod dirty;
mod emptied;
pub mod group;
mod halves;
pub mod identity;
mod kept;
pub mod local;
pub mod log;
mod log_sizes;
mod mirrors;
pub mod objects;
pub(crate) mod outcomes;
mod pins;
mod scratch;
mod scrub;
mod seal;
pub(crate) mod segment_index;
mod shown;
pub mod state;
mod torn;
mod tuning;
pub mod view;
mod writer;
mod zeros;

pub(crate) use copy_state::is_needless;
pub use log::LogStore;
pub(crate) use mirrors::epoch_begin;
pub use pins::Pin;
pub use scratch::Scratch;
pub use scrub::Scrubbed;
pub use seal::{BadSealKey, Seal};
pub use state::State;

/// Why a store can't be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The log lost or changed entries that this node may have promised to keep. It must not vote or lead again.
    #[error(
        "the log of this node is damaged: {0}; the node can no longer be trusted: remove it from \
         the cluster (heliofs raft remove) and add it again under a new id with an empty data \
         directory"
    )]
    Damaged(String),
    /// Another process works with the directory.
    #[error("{} is in use by another process", .0.display())]
    InUse(std::path::PathBuf),
    /// The directory belongs to another node.
    #[error("the data directory belongs to node {found}, not to node {expected}")]
    WrongNode {
        /// The id in the directory.
        found: u64,
        /// The id that was asked for.
        expected: u64,
    },
    /// Written by a newer build.
    #[error(
        "the data directory has format {found}, but this build supports up to {known}: upgrade \
         this node"
    )]
    Format {
        /// The directory's format.
        found: u32,
        /// The latest that this build reads.
        known: u32,
    },
    /// Applied by a newer build.
    #[error(
        "the state has level {level}, but this build supports up to {known}: upgrade this node"
    )]
    Upgrade {
        /// What the state needs.
        level: u32,
        /// What this build knows.
        known: u32,
    },
    /// Nothing is wrong with the disk.
    #[error("the secrets are sealed with a key that this node was not given")]
    Sealed,
    /// The state can't be read, though the log is sound.
    #[error("cannot open the state database: {0}")]
    State(String),
    /// The disk said no.
    #[error("{what}: {source}")]
    Io {
        /// What was attempted.
        what: String,
        /// Why it failed.
        source: std::io::Error,
    },
}

impl OpenError {
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    fn state(error: rocksdb::Error) -> Self {
        Self::State(error.to_string())
    }
}

/// Waits for the databases that each hold a token of `databases`.
async fn all_closed(databases: tokio_util::task::TaskTracker) {
    databases.close();
    databases.wait().await;
}

/// RocksDB's error as openraft wants it.
pub(crate) fn io_error(error: rocksdb::Error) -> std::io::Error {
    std::io::Error::other(error)
}

/// For an iterator over `[from, to)`.
fn bounded(from: impl Into<Vec<u8>>, to: impl Into<Vec<u8>>) -> rocksdb::ReadOptions {
    let mut options = rocksdb::ReadOptions::default();
    options.set_iterate_lower_bound(from);
    options.set_iterate_upper_bound(to);
    options
}
