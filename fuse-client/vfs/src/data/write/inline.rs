//! Decides which files are stored inline, in the metadata.
//!
//! The metadata nodes have no key, so inline data is clear text to them. Encrypted volumes store
//! small files in segments instead. Ciphertext in inline extents would save the upload, but the
//! core splits extents at any byte, which breaks authenticated encryption, and older clients would
//! return the ciphertext as the file's content. Every release can read encrypted segments.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use heliofs_proto::ids::Ino;
use heliofs_proto::limits::{CORE_LEVEL_FAST_PATHS, CORE_LEVEL_PRIVACY, INLINE_BYTES_MAX};

use crate::context::Context;
use crate::errno::FsResult;

/// See the module.
pub(crate) struct InlinePolicy {
    cx: Arc<Context>,
    /// Whether the volume is encrypted, which never changes.
    is_encrypted: bool,
    /// The highest feature version that the volume is known to have.
    feature_version: AtomicU32,
}

impl InlinePolicy {
    pub(crate) fn new(cx: &Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            cx: cx.clone(),
            is_encrypted: cx.session().storage().encryption.is_some(),
            feature_version: AtomicU32::new(cx.session().settings().core_level),
        })
    }

    /// The metadata nodes have no key, so encrypted volumes always upload.
    pub(super) fn may_append_inline(&self) -> bool {
        !self.is_encrypted && self.feature_version.load(Ordering::Relaxed) >= CORE_LEVEL_FAST_PATHS
    }

    /// The size of the largest file that is stored inline, in bytes.
    pub(crate) fn inline_bytes_max(&self) -> u64 {
        match self.is_encrypted && !self.awaits_inline_encryption() {
            true => 0,
            false => INLINE_BYTES_MAX as u64,
        }
    }

    /// Whether the volume is encrypted, but its feature version still keeps small files inline.
    pub(crate) fn awaits_inline_encryption(&self) -> bool {
        self.is_encrypted && self.feature_version.load(Ordering::Relaxed) < CORE_LEVEL_PRIVACY
    }

    /// Whether the volume has feature version `wanted`. Asks the cluster unless that is known.
    pub(crate) async fn reaches_feature_version(&self, wanted: u32) -> FsResult<bool> {
        if self.feature_version.load(Ordering::Relaxed) < wanted {
            self.saw_feature_version(self.cx.session().stat_fs(Ino(0)).await?.core_level);
        }
        Ok(self.feature_version.load(Ordering::Relaxed) >= wanted)
    }

    /// Records the volume's feature version. Older nodes report 0, and the version never falls.
    pub(crate) fn saw_feature_version(&self, version: u32) {
        self.feature_version.fetch_max(version, Ordering::Relaxed);
    }
}
