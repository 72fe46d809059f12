//! The node.toml of a node that was set up from a bundle.

use toml_edit::{Array, DocumentMut, Item, Table, value};

use super::{CA, CERTIFICATE, SEAL_KEY, SOURCE_TOKEN, TOKEN, UNIT};
use crate::commands::init::bundle::Node;
use crate::service::listen::Listen;

/// The settings with their comments, which the operator may have changed.
pub(super) struct Settings(DocumentMut);

impl Settings {
    pub(super) fn new(node: &Node) -> Self {
        let text = format!(
            r#"# Run `systemctl restart {UNIT}` after a change.
data_dir = "/var/lib/heliofs/node"
listen = ""
advertise = ""
peers = []
token_file = "{TOKEN}"
seal_key_file = "{SEAL_KEY}"
# Serves /metrics and /ready.
#metrics = "127.0.0.1:7880"

[tls]
ca = "{CA}"
cert = "{CERTIFICATE}"
required = true
"#
        );
        let mut document: DocumentMut = text.parse().expect("the template is valid");
        document["advertise"] = value(&node.address);
        Self(document)
    }

    /// Returns `None` unless the text is for the same node.
    pub(super) fn of(node: &Node, text: &[u8]) -> Option<Self> {
        let document: DocumentMut = std::str::from_utf8(text).ok()?.parse().ok()?;
        let is_same = document.get("advertise")?.as_str() == Some(&node.address);
        (is_same && document.contains_key("peers")).then_some(Self(document))
    }

    /// The text with what a bundle decides. Everything else stays, above all `data_dir`.
    pub(super) fn updated(self, node: &Node, listen: Option<&Listen>) -> String {
        let mut document = self.0;
        if let Some(listen) = listen {
            document["listen"] = value(listen.to_string());
        }
        let peers = document["peers"].as_array().into_iter().flatten();
        if !peers
            .map(|it| it.as_str())
            .eq(node.peers.iter().map(|it| Some(it.as_str())))
        {
            document["peers"] = value(Array::from_iter(&node.peers));
        }
        // Sections that the operator has written name other token files.
        let is_ours =
            |mirror: &Item| mirror.get("token_file").and_then(Item::as_str) == Some(SOURCE_TOKEN);
        if document.get("mirror").is_none_or(is_ours) {
            match &node.source {
                Some(source) => {
                    let mirror = document
                        .entry("mirror")
                        .or_insert(Item::Table(Table::new()));
                    mirror["of"] = value(&source.url);
                    mirror["token_file"] = value(SOURCE_TOKEN);
                }
                None => drop(document.remove("mirror")),
            }
        }
        document.to_string()
    }
}
