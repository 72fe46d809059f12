//! Where the key of an encrypted volume comes from.

use std::sync::Arc;

use blockstore::KeyOpener;

use crate::error::Result;

/// Finds the passphrase or the key on demand, so that a volume without encryption needs none.
#[derive(Clone)]
pub struct KeySource(Arc<dyn Fn() -> Result<KeyOpener> + Send + Sync>);

impl KeySource {
    /// `find` fails with advice if no key was given.
    pub fn new(find: impl Fn() -> Result<KeyOpener> + Send + Sync + 'static) -> Self {
        Self(Arc::new(find))
    }

    /// The passphrase or the key. Call it only for an encrypted volume.
    pub fn required(&self) -> Result<KeyOpener> {
        (self.0)()
    }
}
