//! Keeps an encrypted volume unlocked when its buckets are opened again.
//!
//! A new passphrase only wraps the same data key differently. A process that has unlocked the
//! volume must therefore survive a promotion even if its passphrase is outdated by then, or if
//! the passphrase file has been removed.

use blockstore::KeyOpener;
use heliofs_proto::v1::{Encryption, StorageConfig};
use parking_lot::Mutex;

use crate::error::Result;
use crate::internal::KeySource;

/// The wrapped key that this process started with, and what unwraps it.
#[derive(Default)]
pub(super) struct Unlocked(Mutex<Option<(Encryption, KeyOpener)>>);

impl Unlocked {
    /// Returns `storage` with a wrapped key that this process can open, and the opener for it.
    pub(super) fn apply(
        &self,
        storage: &StorageConfig,
        source: &KeySource,
    ) -> Result<(StorageConfig, Option<KeyOpener>)> {
        let mut storage = storage.clone();
        let Some(current) = &mut storage.encryption else {
            return Ok((storage, None));
        };
        let mut first = self.0.lock();
        let opener = match &*first {
            // The key is still verified against the current commitment when it is unwrapped.
            Some((wrapped, opener)) if wrapped.key_id == current.key_id => {
                current.keys.clone_from(&wrapped.keys);
                opener.clone()
            }
            _ => source.required()?,
        };
        first.get_or_insert_with(|| (current.clone(), opener.clone()));
        Ok((storage, Some(opener)))
    }
}
