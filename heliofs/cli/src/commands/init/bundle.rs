//! The file that carries everything that one host needs, including its secrets.

use std::io;
use std::path::Path;

use meta_client::text;
use serde::{Deserialize, Serialize};

use crate::show::failure::{Failure, Outcome, While};

/// It is stored as JSON. Later releases may add fields.
#[derive(Serialize, Deserialize)]
#[serde(tag = "heliofs", rename_all = "lowercase")]
pub(super) enum Bundle {
    Node(Node),
    Client(Client),
}

/// For one metadata node. Addresses are `HOST:PORT`, and certificates and keys are PEM.
#[derive(Serialize, Deserialize)]
pub(super) struct Node {
    pub(super) cluster: String,
    pub(super) address: String,
    pub(super) peers: Vec<String>,
    pub(super) token: String,
    pub(super) seal_key: String,
    pub(super) ca: String,
    pub(super) certificate: String,
    pub(super) key: String,
    pub(super) source: Option<Source>,
}

impl Node {
    /// Errors: its peers would reject its certificate.
    pub(super) fn check_certificate(&self) -> Outcome {
        let host = host_of(&self.address);
        let checked = meta_transport::tls::check_node(host, &self.ca, &self.certificate, &self.key);
        checked.map_err(|why| {
            Failure::new(format!("peers would reject the node {host}: {why}")).hint(format!(
                "in the directory of `init cluster`, run `heliofs cert renew {host}.pem`, or remove \
                 that file to get a new one; then repeat `init cluster`"
            ))
        })
    }
}

/// The host of `HOST:PORT`, as a certificate names it.
pub(super) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

/// The cluster that a node's cluster mirrors.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Source {
    pub(super) url: String,
    /// A replication token.
    pub(super) token: String,
}

/// For the clients of one volume in one region.
#[derive(Serialize, Deserialize)]
pub(super) struct Client {
    /// What its files on a client are named after.
    pub(super) name: String,
    /// With the volume.
    pub(super) url: String,
    /// The volume in the other regions, if this one accepts writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) others: Vec<String>,
    /// This region is a mirror, and the mount becomes writable when it is promoted.
    #[serde(default)]
    pub(super) is_mirror: bool,
    /// A volume token.
    pub(super) token: String,
    pub(super) ca: String,
}

impl Bundle {
    /// Reads a file, or standard input for `-`.
    pub(super) fn read(file: &Path) -> Outcome<Self> {
        let (text, shown) = if file == Path::new("-") {
            (
                text::read_from(io::stdin(), text::FILE_BYTES_MAX),
                "standard input".to_owned(),
            )
        } else {
            (text::read(file), file.display().to_string())
        };
        // The parser's message may quote a secret.
        serde_json::from_str(&text.while_(format_args!("read {shown}"))?).map_err(|_| {
            Failure::usage(format!("{shown} is not a complete .node or .client file")).hint(
                "`heliofs init cluster` and `heliofs init client` write these files; copy it again",
            )
        })
    }
}
