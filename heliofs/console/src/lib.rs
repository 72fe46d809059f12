//! A read-only web console for heliofs clusters.
//!
//! It shows whether the clusters are healthy, how far behind each mirror is, and what would be
//! lost if a region failed. [`Console::router`] returns its pages, which need no external assets.
//!
//! Data flows in one direction:
//!
//! 1. `collect` polls each cluster once for each token in use, and keeps the `model`.
//! 2. `access` decides which of those results a request may see.
//! 3. `assess` adds the possible losses to the assessment of [`heliofs_admin::health`].
//! 4. `pages` turns that into text for the templates, and `routes` serves it.

mod access;
mod assess;
mod collect;
#[cfg(test)]
mod fixtures;
mod pages;
mod routes;
mod text;

use std::sync::Arc;

use heliofs_admin::health::model;
use heliofs_admin::volume::ClusterAccess;
use heliofs_sdk::internal::units::random_hex;
use heliofs_sdk::{Error, Result};
use meta_client::MetaUrl;

use crate::access::Access;

/// A cluster that the console shows.
#[non_exhaustive]
pub struct ClusterConfig {
    /// What the pages call it, such as the name of its region. The sign-in page shows it to anyone.
    pub name: String,
    /// Its nodes, without a volume.
    pub url: MetaUrl,
    /// The TLS settings, and the token with which the console records its charts. A metrics token
    /// is enough.
    pub access: ClusterAccess,
    /// Whether connections to it use TLS. The sign-in page warns if they do not.
    pub uses_tls: bool,
}

impl ClusterConfig {
    /// Without `name`, the cluster is named after its first node.
    ///
    /// # Errors
    ///
    /// Fails if `url` names a volume, or if `name` is not 1 to 63 letters, digits, dashes and
    /// underscores.
    pub fn new(name: Option<&str>, url: MetaUrl, access: ClusterAccess) -> Result<Self> {
        if url.volume.is_some() {
            return Err(Error::usage(format!(
                "{url} names a volume, but the console shows clusters"
            ))
            .hint("leave the volume out; a volume's token shows only that volume"));
        }
        let is_allowed = |it: char| it.is_alphanumeric() || it == '-' || it == '_';
        if let Some(name) = name
            && !((1..=63).contains(&name.len()) && name.chars().all(is_allowed))
        {
            return Err(Error::usage(format!("`{name:.80}` cannot name a cluster"))
                .hint("use 1 to 63 letters, digits, dashes and underscores"));
        }
        let first = url.peers.first().map(String::as_str);
        Ok(Self {
            name: name.or(first).unwrap_or_default().to_owned(),
            url,
            access,
            uses_tls: false,
        })
    }
}

/// A running console. It polls its clusters until it and its routers are dropped.
pub struct Console {
    access: Arc<Access>,
    link_key: Option<String>,
}

impl Console {
    /// Starts to poll `clusters`, which need not respond. It needs a Tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if two clusters have the same name or share a node.
    pub fn start(clusters: Vec<ClusterConfig>) -> Result<Self> {
        for (at, one) in clusters.iter().enumerate() {
            for other in &clusters[..at] {
                let mut nodes = one.url.peers.iter();
                let shared = nodes.find(|it| other.url.peers.contains(it));
                if let Some(twice) = shared.or((one.name == other.name).then_some(&one.name)) {
                    return Err(Error::usage(format!("`{twice}` is listed twice"))
                        .hint("name each cluster once"));
                }
            }
        }
        Ok(Self {
            access: Access::start(clusters),
            link_key: None,
        })
    }

    /// Enables a link that signs in with the console's own tokens, and returns its path and query.
    /// It contains a random key, not a token, and works until the console stops.
    pub fn enable_link(&mut self) -> String {
        format!("/login?key={}", self.link_key.insert(random_hex()))
    }

    /// The pages. Serve them with `ConnectInfo<SocketAddr>`, and either over TLS, which `uses_tls`
    /// declares, or only on a loopback address, because browsers send their tokens to it.
    pub fn router(self, uses_tls: bool) -> axum::Router {
        routes::router(self.access, self.link_key, uses_tls)
    }
}
