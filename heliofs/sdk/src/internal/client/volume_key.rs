//! Keeps an encrypted volume unlocked when its buckets are opened again, here or in a successor.
//!
//! A new passphrase only wraps the same data key differently. A process that has unlocked the
//! volume must therefore survive a promotion or an upgrade even if its passphrase is outdated by
//! then, or if the passphrase file has been removed. It wraps the data key for a random age key,
//! which is quick to open and reveals nothing about the passphrase.

use std::sync::Arc;

use blockstore::{AgeKey, KeyOpener, VolumeKey};
use heliofs_proto::v1::{Encryption, StorageConfig};
use parking_lot::Mutex;
use zeroize::Zeroizing;

use crate::error::Result;
use crate::internal::KeySource;

/// A volume's data key in a form that opens without the user's secret. Never store it.
#[derive(Clone)]
pub struct UnlockedKey {
    pub wrapped: Encryption,
    /// The age identity that opens `wrapped`.
    pub identity: Zeroizing<String>,
}

impl UnlockedKey {
    fn open(encryption: &Encryption, opener: &KeyOpener) -> Result<Self> {
        let key = VolumeKey::open(encryption, opener)?;
        let mut unlocked = Self {
            wrapped: encryption.clone(),
            identity: AgeKey::generate_identity()?,
        };
        unlocked.wrapped.keys = vec![key.wrap(&unlocked.opener()?)?];
        Ok(unlocked)
    }

    fn opener(&self) -> Result<KeyOpener> {
        Ok(KeyOpener::Age(Arc::new(AgeKey::from_text(&self.identity)?)))
    }
}

/// The key that this process started with.
pub(super) struct Unlocked(Mutex<Option<UnlockedKey>>);

impl Unlocked {
    pub(super) fn new(inherited: Option<UnlockedKey>) -> Self {
        Self(Mutex::new(inherited))
    }

    pub(super) fn get(&self) -> Option<UnlockedKey> {
        self.0.lock().clone()
    }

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
        let key = match &*first {
            // The key is still verified against the current commitment when it is unwrapped.
            Some(key) if key.wrapped.key_id == current.key_id => key.clone(),
            _ => UnlockedKey::open(current, &source.required()?)?,
        };
        current.keys.clone_from(&key.wrapped.keys);
        let opener = key.opener()?;
        first.get_or_insert(key);
        Ok((storage, Some(opener)))
    }
}
