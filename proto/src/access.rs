//! What a token is for, and the views of a volume's credentials that limited callers get.

use crate::v1::{AccessToken, FenceStore, StorageConfig, TokenKind, Volume};

impl AccessToken {
    /// What the token is for. Unlike `kind()`, this recognizes replication tokens.
    pub fn purpose(&self) -> TokenKind {
        match self.kind() {
            TokenKind::Metrics if self.replication => TokenKind::Replication,
            kind => kind,
        }
    }

    /// Whether the token is limited to the volume in its `volume` field.
    pub fn is_for_one_volume(&self) -> bool {
        self.kind() == TokenKind::Volume || self.volume != 0
    }
}

impl StorageConfig {
    /// Replaces the credentials with the read-only ones, if the bucket has any.
    pub fn restrict_to_reading(&mut self) {
        if let Some(reader) = self.read_only_credentials.take() {
            self.access_key = reader.access_key;
            self.secret_key = reader.secret_key;
            self.write_withheld = true;
        }
    }
}

impl Volume {
    /// Applies [`StorageConfig::restrict_to_reading`] to both buckets.
    pub fn restrict_to_reading(&mut self) {
        let buckets = self.storage.iter_mut().chain(&mut self.second);
        buckets.for_each(StorageConfig::restrict_to_reading);
    }
}

impl FenceStore {
    /// Removes the secret key. The access key stays, so that a client is rejected by the store
    /// instead of silently using the role of its host.
    pub fn withhold_secret(&mut self) {
        if let Some(store) = &mut self.store {
            store.write_withheld |= !store.secret_key.is_empty();
            store.secret_key.clear();
        }
    }
}
