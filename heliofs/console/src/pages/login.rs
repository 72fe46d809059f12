//! The sign-in form, which is the only page that needs no token.

use askama::Template;

use crate::ClusterConfig;

#[derive(Template)]
#[template(path = "login.html")]
pub(crate) struct Login {
    /// Each cluster's name, and whether its token would cross the network in plaintext.
    clusters: Vec<(String, bool)>,
    errors: Vec<String>,
    /// The page to continue at.
    next: String,
}

impl Login {
    pub(crate) fn new<'a>(
        clusters: impl Iterator<Item = &'a ClusterConfig>,
        errors: Vec<String>,
        next: &str,
    ) -> Self {
        let is_remote = |peer: &String| match peer.parse::<std::net::SocketAddr>() {
            Ok(address) => !address.ip().is_loopback(),
            Err(_) => !peer.starts_with("localhost:"),
        };
        let clusters = clusters.map(|it| {
            let is_exposed = !it.uses_tls && it.url.peers.iter().any(is_remote);
            (it.name.clone(), is_exposed)
        });
        Self {
            clusters: clusters.collect(),
            errors,
            next: next.to_owned(),
        }
    }
}
