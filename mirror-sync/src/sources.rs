//! Connections to the clusters that a node's mirrors follow or may follow next.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::v1;
use meta_client::{Cluster, ClusterError, ClusterOptions, MetaUrl, Token};
use parking_lot::Mutex;

use crate::configured::{self, Configured};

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

    /// The META-URL of the further meta store that keeps the volume, if one does.
    pub(crate) async fn meta_store(&self) -> Result<Option<String>, ClusterError> {
        let nodes = self.ask(self.cluster.locate(&self.volume)).await?;
        Ok((!nodes.is_empty()).then(|| format!("helio://{}", nodes.join(","))))
    }

    pub(crate) async fn cluster_id(&self) -> Result<u32, ClusterError> {
        Ok(self.ask(self.cluster.status()).await?.cluster_id)
    }
}

/// The sources of a node's mirrors. Cheap to clone.
#[derive(Clone)]
pub struct Sources {
    shared: Arc<Shared>,
    configured: Arc<[Configured]>,
    /// The configured source of the volume that this handle is used for. Its token and CA also
    /// apply to its meta stores, and to a successor that is not configured itself.
    home: Option<usize>,
}

/// A URL, a token and a CA file.
type Route = (String, String, Option<PathBuf>);

struct Shared {
    /// The token by which the nodes of this cluster know each other.
    own: Token,
    /// How the nodes of this cluster reach each other, and clusters that nothing else applies to.
    options: ClusterOptions,
    find_token: FindToken,
    connections: Mutex<BTreeMap<Route, Cluster>>,
    /// By the volume's name here.
    current: Mutex<BTreeMap<String, Link>>,
    loads: tokio::sync::Mutex<()>,
}

impl Sources {
    pub(crate) fn new(
        configured: Vec<Configured>,
        options: ClusterOptions,
        find_token: FindToken,
        own: Token,
    ) -> Self {
        let shared = Arc::new(Shared {
            own,
            options,
            find_token,
            connections: Mutex::default(),
            current: Mutex::default(),
            loads: tokio::sync::Mutex::default(),
        });
        Self::of_all(shared, configured)
    }

    fn of_all(shared: Arc<Shared>, configured: Vec<Configured>) -> Self {
        let sources = Self {
            shared,
            configured: configured.into(),
            home: None,
        };
        let has_one = !sources.all().is_empty() && !sources.has_several();
        sources.at_home(has_one.then_some(0))
    }

    /// These sources, and the `stored` ones that this node's flags lack. The error of each one that
    /// cannot be used from here goes to `unusable`.
    pub(crate) fn with_stored(
        &self,
        stored: Vec<v1::ConfiguredSource>,
        unusable: &mut Vec<String>,
    ) -> Self {
        let flagged = Vec::from_iter(self.all().iter().map(|it| it.config.url.as_str()));
        let mut all = self.all().to_vec();
        for source in configured::missing(&flagged, stored) {
            let url = source.url.clone();
            match Configured::restore(source, self.own_options(), &self.shared.find_token) {
                Ok(restored) => all.push(restored),
                Err(why) => unusable.push(format!(
                    "this node cannot follow {url} without --mirror-of and its other flags: {why}"
                )),
            }
        }
        Self::of_all(Arc::clone(&self.shared), all)
    }

    /// The home source, as a mirror's record keeps it.
    pub(crate) fn home_to_store(&self) -> Option<v1::ConfiguredSource> {
        Some(self.home()?.to_store(&self.shared.own, self.own_options()))
    }

    pub(crate) fn all(&self) -> &[Configured] {
        &self.configured
    }

    /// Whether more than one cluster is configured as a source.
    pub fn has_several(&self) -> bool {
        let mut pairs = self.all().windows(2);
        pairs.any(|it| it[0].config.url != it[1].config.url)
    }

    pub(crate) fn own_options(&self) -> &ClusterOptions {
        &self.shared.options
    }

    pub(crate) fn home(&self) -> Option<&Configured> {
        self.home.map(|index| &self.all()[index])
    }

    /// The handle for a volume of the source with this index, if that is known.
    pub(crate) fn at_home(&self, home: Option<usize>) -> Self {
        Self {
            home: home.or(self.home),
            ..self.clone()
        }
    }

    /// The handle for a volume that was mirrored from `url`, which may be a further meta store.
    pub(crate) async fn for_former(&self, url: &str) -> Self {
        let parts = url.rsplit_once('/').filter(|_| self.all().len() > 1);
        let Some((url, volume)) = parts else {
            return self.clone();
        };
        let mut all = self.all().iter();
        if let Some(home) = all.position(|it| it.config.url == url && it.covers(volume)) {
            return self.at_home(Some(home));
        }
        let mut asked = Vec::new();
        for source in self.all() {
            let first = source.link(volume);
            asked.push(async move { first.meta_store().await });
        }
        // The callers try again, and report the failure of their own call.
        let mut stores = join_all(asked).await.into_iter();
        self.at_home(stores.position(|it| matches!(it, Ok(Some(store)) if store == url)))
    }

    /// The cluster that this node last followed for the volume with this local name.
    pub fn of(&self, name: &str) -> Option<Cluster> {
        self.current(name).map(|link| link.cluster)
    }

    pub(crate) fn current(&self, name: &str) -> Option<Link> {
        self.shared.current.lock().get(name).cloned()
    }

    pub(crate) fn set_current(&self, name: &str, link: Link) {
        self.shared.current.lock().insert(name.to_owned(), link);
    }

    /// The volume with this name in the cluster of `--mirror-of`.
    pub(crate) fn configured(&self, volume: &str) -> Option<Link> {
        Some(self.home()?.link(volume))
    }

    /// The volume at `url`, which is called `volume` unless the URL has a name. An empty `token`
    /// selects that of the configured source at `url`, else the home's, else the node's.
    pub(crate) fn connect(&self, url: &str, volume: &str, token: &str) -> Result<Link, String> {
        let mut parsed = url.parse::<MetaUrl>().map_err(|it| it.to_string())?;
        let volume = parsed.volume.take().unwrap_or_else(|| volume.to_owned());
        let url = parsed.to_string();
        let home = self.home();
        let named = match home {
            Some(home) if home.config.url == url => Some(home),
            _ => self.all().iter().find(|it| {
                home.is_none_or(|home| home.config.url != it.config.url) && it.is_at(&parsed.peers)
            }),
        };
        let token = match (token, named, home) {
            // Another region may have supplied `url`, so this token goes only where the flags say.
            ("", Some(named), _) => return Ok(named.link(&volume)),
            ("", None, Some(home)) => home.cluster.token(),
            ("", None, None) => (self.shared.find_token)()?,
            (text, ..) => Token::new(text).map_err(|it| it.to_string())?,
        };
        let options = named.or(home).map(|it| it.cluster.options());
        let options = options.unwrap_or(self.own_options());
        let ca = options.dial.ca().map(Path::to_owned);
        let mut connections = self.shared.connections.lock();
        if connections.len() >= CONNECTIONS_MAX {
            connections.clear();
        }
        let cluster = connections
            .entry((url.clone(), token.secret().to_owned(), ca))
            .or_insert_with(|| Cluster::new(parsed.peers, token, options.clone()))
            .clone();
        Ok(Link {
            url,
            volume,
            cluster,
        })
    }

    /// Held from checking that a volume id is free until a load has taken it.
    pub(crate) async fn lock_ids(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.shared.loads.lock().await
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervise::MirrorConfig;

    #[test]
    fn the_token_of_one_source_is_never_sent_to_an_address_that_another_one_names() {
        let token = |name: &str| Token::new(&name.repeat(8)).unwrap();
        let configured = ["west", "east"].map(|name| {
            let url = format!("helio://{name}:1");
            Configured {
                cluster: Cluster::from_url(&url.parse().unwrap(), token(name)),
                config: MirrorConfig {
                    url,
                    ..MirrorConfig::default()
                },
                stored: None,
            }
        });
        let find_token = Box::new(move || Ok(token("node")));
        let sources = Sources::new(
            configured.into(),
            ClusterOptions::default(),
            find_token,
            token("own"),
        );
        for (home, url, peer, owner) in [
            (Some(0), "helio://other:1,east:1", "east:1", "east"),
            (Some(0), "helio://other:1", "other:1", "west"),
            (None, "helio://west:1/vol", "west:1", "west"),
            (None, "helio://other:1", "other:1", "node"),
        ] {
            let link = sources.at_home(home).connect(url, "vol", "").unwrap();
            assert_eq!(link.cluster.peers(), [peer]);
            assert_eq!(link.cluster.token().secret(), token(owner).secret());
        }
    }
}
