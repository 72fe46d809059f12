//! [`Reach`]: which bucket and key each object of a volume has at the moment.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use heliofs_proto::v1::{FormerBucket, StorageConfig};
use object_store::path::Path;

use crate::object::backend::layout;
use crate::object::requests::{Client, Object, Target};
use crate::{StoreError, StoreOptions};

/// One of the buckets that share a volume's objects.
pub(super) struct Shard {
    pub(super) client: Arc<Client>,
    pub(super) prefix: Path,
}

impl Shard {
    pub(super) fn path(&self, name: &str) -> Path {
        name.split('/')
            .fold(self.prefix.clone(), |path, part| path.join(part))
    }
}

/// The buckets of a volume under one address and one set of credentials.
pub(super) struct Way {
    /// At least one.
    pub(super) shards: Vec<Shard>,
    has_warned_of_listing: AtomicBool,
    /// Why nothing is stored or deleted this way any more.
    closed: Arc<OnceLock<String>>,
}

impl Way {
    fn new(clients: Vec<Arc<Client>>, volume_name: &str) -> Arc<Self> {
        let shards = clients.into_iter().map(|client| Shard {
            prefix: client.backend().prefix.clone().join(volume_name),
            client,
        });
        Arc::new(Self {
            shards: shards.collect(),
            has_warned_of_listing: AtomicBool::new(false),
            closed: Arc::default(),
        })
    }

    pub(super) fn shard(&self, name: &str) -> &Shard {
        &self.shards[layout::shard_of(name, self.shards.len())]
    }
}

/// Opens each shard of `config`.
pub(super) fn clients(
    config: &StorageConfig,
    options: &StoreOptions,
) -> Result<Vec<Arc<Client>>, StoreError> {
    let shards = layout::shards(config)?;
    shards.iter().map(|it| Client::open(it, options)).collect()
}

/// Says where an opened bucket is from now on, whoever has it.
#[derive(Clone)]
pub struct Reach {
    way: Arc<ArcSwap<Way>>,
    pub(super) volume_name: String,
    pub(super) options: StoreOptions,
}

impl Reach {
    pub(super) fn new(
        clients: Vec<Arc<Client>>,
        volume_name: &str,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        if volume_name.is_empty() || volume_name.contains('/') {
            return Err(StoreError::Invalid(format!(
                "`{volume_name}` is not a valid volume name"
            )));
        }
        Ok(Self {
            way: Arc::new(ArcSwap::new(Way::new(clients, volume_name))),
            volume_name: volume_name.to_owned(),
            options: options.clone(),
        })
    }

    /// The same objects have another address or other credentials. Retries use the new ones.
    ///
    /// Errors: `Invalid`, `Denied` (no credentials); nothing has changed then.
    pub fn change(&self, config: &StorageConfig) -> Result<(), StoreError> {
        let way = Way::new(clients(config, &self.options)?, &self.volume_name);
        let before = self.way.swap(way);
        // What is just being stored may have come too late to be copied.
        before
            .closed
            .get_or_init(|| "the bucket's address has changed".to_owned());
        Ok(())
    }

    /// Objects can still be read, but nothing is stored or deleted until [`Reach::change`]. Such
    /// requests wait for it, and fail because of `why`.
    pub fn leave(&self, why: &str) {
        self.way.load().closed.get_or_init(|| why.to_owned());
    }

    /// The address of the first shard, without a query, which may be a SAS token.
    pub(in crate::object) fn address(&self) -> String {
        let way = self.way.load();
        let config = way.shards[0].client.config();
        config
            .map(|it| FormerBucket::of(it).address)
            .unwrap_or_default()
    }

    pub(super) fn way(&self) -> Arc<Way> {
        self.way.load_full()
    }

    pub(super) fn named<'a>(&'a self, name: &'a str) -> Named<'a> {
        Named { reach: self, name }
    }

    pub(in crate::object) fn is_sharded(&self) -> bool {
        self.way.load().shards.len() > 1
    }

    /// Says once why the errors of this bucket may mislead.
    pub(in crate::object) fn warn_of_listing(&self) {
        let way = self.way();
        if !way.has_warned_of_listing.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                store = ?way.shards[0].client,
                "the bucket credentials may not list objects (s3:ListBucket), so a missing object \
                 looks like a denied request"
            );
        }
    }
}

/// An object of a volume, wherever the volume is when a request is sent.
#[derive(Clone, Copy)]
pub(super) struct Named<'a> {
    reach: &'a Reach,
    name: &'a str,
}

impl Target for Named<'_> {
    fn locate(&self) -> Object {
        let way = self.reach.way.load();
        let shard = way.shard(self.name);
        Object {
            closed: Some(Arc::clone(&way.closed)),
            ..shard.client.object(shard.path(self.name))
        }
    }
}
