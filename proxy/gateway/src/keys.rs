//! Keys of clients that speak to a gateway: who has one, and what he may do.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;

/// What belongs to a key's name.
#[derive(Clone, PartialEq, Eq)]
pub struct Holder {
    /// Signs requests.
    pub secret: String,
    /// Changes nothing.
    pub read_only: bool,
}

/// All keys, which change while the gateway runs.
#[derive(Default)]
pub struct Keys(ArcSwap<HashMap<String, Holder>>);

impl Keys {
    /// These are good from now on, and no others.
    pub fn set(&self, keys: HashMap<String, Holder>) {
        self.0.store(Arc::new(keys));
    }

    /// Who has the key of this name.
    pub fn find(&self, name: &str) -> Option<Holder> {
        self.0.load().get(name).cloned()
    }
}
