//! Decides which data is committed inline, in the metadata.
//!
//! A plaintext file of at most 4 KiB always is, and stays there. Any other small flush that somebody
//! waits for is too, because one round of the cluster is faster than an upload and that round. Such
//! data moves to the bucket later. Background flushes upload unless uploads are failing, which spares
//! the Raft log. So do new files that are closed in a [crowd](super::crowd).

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::inline::COMMAND_BYTES_MAX;
use heliofs_proto::limits::INLINE_BYTES_MAX;

use parking_lot::Mutex;

use super::crowd::{Crowd, LIGHT_BYTES_MAX};
use super::upload::{Sealing, uploaded};
use crate::context::Context;
use crate::errno::FsResult;
use crate::file::inode::{FileState, Inode};
use crate::write::Data;

/// How long a flush in a crowd waits for its upload, before it uses the log after all.
const CROWD_WAIT: Duration = Duration::from_secs(1);

/// A flush in the crowd, which leaves it when this is dropped.
pub(super) struct Waiting<'a> {
    crowd: &'a Mutex<Crowd>,
    bytes: u64,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.crowd.lock().leave(self.bytes);
    }
}

/// See the module.
pub(crate) struct InlinePolicy {
    cx: Arc<Context>,
    /// Whether the volume is encrypted, which never changes.
    is_encrypted: bool,
    /// The highest feature version that the volume is known to have.
    feature_version: AtomicU32,
    crowd: Mutex<Crowd>,
}

impl InlinePolicy {
    pub(crate) fn new(cx: &Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            cx: cx.clone(),
            is_encrypted: cx.session().storage().encryption.is_some(),
            feature_version: AtomicU32::new(cx.session().settings().core_level),
            crowd: Mutex::default(),
        })
    }

    /// Whether a flush of `bytes` that somebody waits for is committed inline. A yes spends
    /// allowance, so ask once and after every other condition.
    pub(crate) fn admits(&self, bytes: u64) -> bool {
        let session = self.cx.session.load();
        self.has_small_data()
            && bytes <= session.inline_max().min(COMMAND_BYTES_MAX as u64)
            && session.take_inline(bytes)
    }

    /// Whether the volume takes inline data that moves to the bucket later.
    pub(crate) fn has_small_data(&self) -> bool {
        self.has_feature_version(if self.is_encrypted {
            Feature::EncryptedInline
        } else {
            Feature::InlineWrites
        })
    }

    /// Whether the volume is known to have `wanted`.
    pub(crate) fn has_feature_version(&self, wanted: Feature) -> bool {
        self.feature_version.load(Ordering::Relaxed) >= wanted.version()
    }

    /// The size of the largest file that stays inline for good, in bytes.
    pub(crate) fn inline_bytes_max(&self) -> u64 {
        match self.is_encrypted {
            true => 0,
            false => INLINE_BYTES_MAX as u64,
        }
    }

    /// Whether the volume has `wanted`. Asks the cluster unless that is known.
    pub(crate) async fn reaches_feature_version(&self, wanted: Feature) -> FsResult<bool> {
        if !self.has_feature_version(wanted) {
            self.saw_feature_version(self.cx.session().stat_fs(Ino(0)).await?.core_level);
        }
        Ok(self.has_feature_version(wanted))
    }

    /// Records the volume's feature version. Older nodes report 0, and the version never falls.
    pub(crate) fn saw_feature_version(&self, version: u32) {
        self.feature_version.fetch_max(version, Ordering::Relaxed);
    }
}

impl Data {
    /// The allowance that a file's flush needs to do without the bucket, or `None` if it cannot.
    fn allowance_needed(&self, ino: u64, state: &FileState) -> Option<u64> {
        if !state.data.batches().are_inline() {
            return None;
        }
        if !state.data.pieces().has_unsent()
            || !state.needs_the_bucket(self.inline.inline_bytes_max())
        {
            return Some(0);
        }
        let has_room = !state.data.health.is_refused() && !self.mover.is_full(ino);
        // Staged bytes may have left the memory.
        (has_room && !state.data.staged().has_records()).then(|| state.data.pieces().bytes())
    }

    /// Somebody waits for this file's flush: seals its data inline if the policy admits that.
    pub(crate) fn seal_awaited(&self, ino: u64, state: &mut FileState) {
        let needed = self.allowance_needed(ino, state);
        if needed.is_some_and(|bytes| bytes > 0 && self.inline.admits(bytes)) {
            state.data.seal_inline();
        }
    }

    /// Comes before a flush that somebody waits for, and uploads the data if the file is in a crowd.
    /// That is only to save time, so a bucket that fails leaves the data as it was. The caller holds
    /// `changing`.
    pub(super) async fn join_crowd(self: &Arc<Self>, inode: &Arc<Inode>) -> Option<Waiting<'_>> {
        let (waiting, first, upload) = {
            let mut state = inode.state();
            // A database waits for one flush of its log at a time, so only latency counts for it.
            let is_new = state.size_hint == 0 && state.data.closes().queued().is_none();
            let is_heavy = |it: &u64| (LIGHT_BYTES_MAX + 1..=COMMAND_BYTES_MAX as u64).contains(it);
            let needed = self.allowance_needed(inode.ino, &state);
            let bytes = needed.filter(|it| is_new && is_heavy(it))?;
            let (crowd, takes) = (&self.inline.crowd, self.uploader.packer.upload_time()?);
            let uploads = crowd.lock().join(bytes, takes, Instant::now());
            let (waiting, first) = (Waiting { crowd, bytes }, state.data.batches().last() + 1);
            if !uploads {
                return Some(waiting);
            }
            self.seal(inode, &mut state, Sealing::Packed);
            let upload = state.data.batches().upload(first)?;
            drop(state);
            self.uploader.pack_soon(takes);
            (waiting, first, upload)
        };
        let outcome = tokio::time::timeout(CROWD_WAIT, uploaded(upload)).await;
        if !matches!(outcome, Ok(Ok(_))) {
            inode.state().data.take_back(first);
        }
        Some(waiting)
    }

    /// Like [`Self::seal_awaited`], before [`Self::flush_many`]. The files count as one flush,
    /// because a caller who waits for one upload gains nothing from inline data beside it.
    pub(crate) fn seal_all_awaited(&self, inodes: &[Arc<Inode>]) {
        let needs = inodes
            .iter()
            .map(|inode| self.allowance_needed(inode.ino, &inode.state()));
        let Some(needs) = needs.collect::<Option<Vec<u64>>>() else {
            return;
        };
        let total: u64 = needs.iter().sum();
        if total == 0 || !self.inline.admits(total) {
            return;
        }
        for (inode, bytes) in inodes.iter().zip(needs) {
            let mut state = inode.state();
            // A file that has grown meanwhile is uploaded.
            if bytes > 0 && self.allowance_needed(inode.ino, &state) == Some(bytes) {
                state.data.seal_inline();
            }
        }
    }
}
