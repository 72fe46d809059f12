//! Where a request goes: an opened bucket, and an object in it.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use heliofs_proto::v1::StorageConfig;
use object_store::path::Path;
use object_store::{Attributes, ObjectStore};

use super::temporary;
use crate::object::backend::{self, Backend};
use crate::{StoreError, StoreOptions};

/// One opened bucket, with what its responses have shown about the puts that it accepts.
pub(in crate::object) struct Client {
    backend: ArcSwap<Backend>,
    /// What it was opened from, or `None` if the caller supplied the store.
    source: Option<(StorageConfig, StoreOptions)>,
    lacks_conditions: AtomicBool,
    /// The first `x-amz-expiration` of an object that was read.
    pub(in crate::object) expiration: OnceLock<String>,
}

// The configuration has the secret key.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.backend().store)
    }
}

impl Client {
    /// Opens the one bucket that `config` names. Sends nothing.
    pub(in crate::object) fn open(
        config: &StorageConfig,
        options: &StoreOptions,
    ) -> Result<Arc<Self>, StoreError> {
        let backend = backend::open(config, options)?;
        Ok(Self::new(backend, Some((config.clone(), options.clone()))))
    }

    pub(in crate::object) fn over(store: Arc<dyn ObjectStore>) -> Arc<Self> {
        Self::new(Backend::over(store), None)
    }

    fn new(backend: Backend, source: Option<(StorageConfig, StoreOptions)>) -> Arc<Self> {
        Arc::new(Self {
            backend: ArcSwap::from_pointee(backend),
            source,
            lacks_conditions: AtomicBool::new(false),
            expiration: OnceLock::new(),
        })
    }

    pub(in crate::object) fn config(&self) -> Option<&StorageConfig> {
        self.source.as_ref().map(|(config, _)| config)
    }

    pub(in crate::object) fn backend(&self) -> Arc<Backend> {
        self.backend.load_full()
    }

    pub(in crate::object) fn object(self: &Arc<Self>, path: Path) -> Object {
        Object {
            client: Arc::clone(self),
            path,
            closed: None,
            attributes: Attributes::new(),
        }
    }

    pub(super) fn has_conditions(&self) -> bool {
        !self.lacks_conditions.load(Ordering::Relaxed)
    }

    pub(super) fn drop_conditions(&self) {
        if !self.lacks_conditions.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                store = ?self,
                "the object store does not support conditional puts; continuing without \
                 overwrite protection"
            );
        }
    }

    /// Replaces `rejected` by a backend that sends a checksum with each put.
    pub(super) fn add_checksums(&self, rejected: &Arc<Backend>) -> Result<(), StoreError> {
        if let Some((config, options)) = &self.source {
            let options = StoreOptions {
                put_checksums: true,
                ..options.clone()
            };
            let reopened = Arc::new(backend::open(config, &options)?);
            // Another rejected put may have been faster.
            self.backend.compare_and_swap(rejected, reopened);
        }
        Ok(())
    }
}

/// The address of an object.
#[derive(Clone, Debug)]
pub(in crate::object) struct Object {
    pub(in crate::object) client: Arc<Client>,
    pub(in crate::object) path: Path,
    /// Is set to the reason once nothing may be stored or deleted at this address.
    pub(in crate::object) closed: Option<Arc<OnceLock<String>>>,
    /// What a multipart upload or an exact put stores with it.
    pub(in crate::object) attributes: Attributes,
}

impl Object {
    /// Fails with `Retry` once the address is closed, so that the change is repeated at the next.
    pub(super) fn check_open(&self, operation: &'static str) -> Result<(), StoreError> {
        match self.closed.as_ref().and_then(|closed| closed.get()) {
            Some(why) => Err(temporary(operation, &self.path, why)),
            None => Ok(()),
        }
    }
}

/// What a request is about. It is located for each attempt, because a volume's bucket can move.
pub(in crate::object) trait Target: Sync {
    fn locate(&self) -> Object;

    fn key(&self) -> String {
        self.locate().path.into()
    }
}

impl Target for Object {
    fn locate(&self) -> Object {
        self.clone()
    }
}
