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

    /// Errors: it is not TOML. The message names the line.
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        let text = std::str::from_utf8(text).map_err(|_| "it is not saved as UTF-8".to_owned())?;
        let document = text.parse().map_err(|error: toml_edit::TomlError| {
            let before = error
                .span()
                .and_then(|it| text.get(..it.start))
                .unwrap_or_default();
            format!("line {}: {}", before.split('\n').count(), error.message())
        });
        document.map(Self)
    }

    pub(super) fn is_of(&self, node: &Node) -> bool {
        let advertised = self.0.get("advertise").and_then(Item::as_str);
        advertised == Some(&node.address) && self.0.contains_key("peers")
    }

    pub(super) fn text(&self) -> String {
        self.0.to_string()
    }

    /// With what a bundle decides. Everything else stays, above all `data_dir`.
    pub(super) fn updated(self, node: &Node, listen: Option<&Listen>) -> Self {
        let mut document = self.0;
        if let Some(listen) = listen {
            set(&mut document["listen"], &listen.to_string());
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
                    set(&mut mirror["of"], &source.url);
                    set(&mut mirror["token_file"], SOURCE_TOKEN);
                }
                None => drop(document.remove("mirror")),
            }
        }
        Self(document)
    }
}

/// A setting that has this value keeps its quotes and its comment.
fn set(setting: &mut Item, text: &str) {
    if setting.as_str() != Some(text) {
        *setting = value(text);
    }
}
