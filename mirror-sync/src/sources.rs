//! Connections to the clusters that a node's mirrors follow or may follow next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::v1;
use meta_client::{Cluster, ClusterError, ClusterOptions, MetaUrl, Token};
use parking_lot::Mutex;

/// The limit for a question to a cluster that may be gone. It allows for a TLS handshake and a
/// redirect on an intercontinental link.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(4);

/// Addresses and tokens change rarely, so the cache is simply emptied at this size.
const CONNECTIONS_MAX: usize = 64;

/// Finds the token for a source that has none of its own. The error is a message for operators.
pub type FindToken = Box<dyn Fn() -> Result<Token, String> + Send + Sync>;

/// A volume in another cluster.
#[derive(Clone)]
pub(crate) struct Link {
    /// The cluster's META-URL, without a volume.
    pub(crate) url: String,
    /// The volume's name there.
    pub(crate) volume: String,
    pub(crate) cluster: Cluster,
}

impl Link {
    pub(crate) fn volume_url(&self) -> String {
        format!("{}/{}", self.url, self.volume)
    }

    /// Runs a call to this cluster under a short deadline.
    pub(crate) async fn ask<T>(
        &self,
        call: impl Future<Output = Result<T, ClusterError>>,
    ) -> Result<T, ClusterError> {
        let response = tokio::time::timeout(QUESTION_TIMEOUT, call).await;
        response.unwrap_or_else(|_| {
            Err(ClusterError::NoNode {
                peers: self.cluster.peers().join(", "),
                detail: "no response in time".to_owned(),
            })
        })
    }

    pub(crate) async fn get_volume(&self) -> Result<v1::Volume, ClusterError> {
        self.ask(self.cluster.get_volume(&self.volume)).await
    }

    pub(crate) async fn cluster_id(&self) -> Result<u32, ClusterError> {
        Ok(self.ask(self.cluster.status()).await?.cluster_id)
    }
}

/// The sources of a node's mirrors. Cheap to clone.
#[derive(Clone)]
pub struct Sources(Arc<Inner>);

struct Inner {
    /// What `--mirror-of` names.
    configured: Option<(String, Cluster)>,
    options: ClusterOptions,
    find_token: FindToken,
    /// By URL and token.
    connections: Mutex<BTreeMap<(String, String), Cluster>>,
    /// By the volume's name here.
    current: Mutex<BTreeMap<String, Link>>,
    loads: tokio::sync::Mutex<()>,
}

impl Sources {
    pub(crate) fn new(
        configured: Option<(String, Cluster)>,
        options: ClusterOptions,
        find_token: FindToken,
    ) -> Self {
        Self(Arc::new(Inner {
            configured,
            options,
            find_token,
            connections: Mutex::default(),
            current: Mutex::default(),
            loads: tokio::sync::Mutex::default(),
        }))
    }

    /// The cluster that this node last followed for the volume with this local name.
    pub fn of(&self, name: &str) -> Option<Cluster> {
        self.current(name).map(|link| link.cluster)
    }

    pub(crate) fn current(&self, name: &str) -> Option<Link> {
        self.0.current.lock().get(name).cloned()
    }

    pub(crate) fn set_current(&self, name: &str, link: Link) {
        self.0.current.lock().insert(name.to_owned(), link);
    }

    /// The volume with this name in the cluster of `--mirror-of`.
    pub(crate) fn configured(&self, volume: &str) -> Option<Link> {
        let (url, cluster) = self.0.configured.clone()?;
        let volume = volume.to_owned();
        Some(Link {
            url,
            volume,
            cluster,
        })
    }

    /// The volume at `url`, which is called `volume` unless the URL has a name. An empty `token`
    /// selects the node's mirror token.
    pub(crate) fn connect(&self, url: &str, volume: &str, token: &str) -> Result<Link, String> {
        let mut parsed = url.parse::<MetaUrl>().map_err(|it| it.to_string())?;
        let volume = parsed.volume.take().unwrap_or_else(|| volume.to_owned());
        let url = parsed.to_string();
        let token = match (token, self.configured(&volume)) {
            ("", Some(configured)) if configured.url == url => return Ok(configured),
            ("", _) => (self.0.find_token)()?,
            (text, _) => Token::new(text).map_err(|it| it.to_string())?,
        };
        let mut connections = self.0.connections.lock();
        if connections.len() >= CONNECTIONS_MAX {
            connections.clear();
        }
        let cluster = connections
            .entry((url.clone(), token.secret().to_owned()))
            .or_insert_with(|| Cluster::new(parsed.peers, token, self.0.options.clone()))
            .clone();
        Ok(Link {
            url,
            volume,
            cluster,
        })
    }

    /// Held from checking that a volume id is free until a load has taken it.
    pub(crate) async fn lock_ids(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.0.loads.lock().await
    }
}

/// Describes a failed call to a source. The client's own advice is about `--token-file`.
pub(crate) fn explain(error: &ClusterError) -> String {
    match error {
        ClusterError::TokenRefused { peer } => format!(
            "{peer} rejected the mirror's token: create a replication token there and put it into \
             --mirror-token-file, or pass it to `heliofs mirror rejoin --of-token-file`"
        ),
        error => error.to_string(),
    }
}

pub(crate) fn epoch_of(volume: &v1::Volume) -> u32 {
    volume.position.map_or(0, |position| position.epoch)
}
