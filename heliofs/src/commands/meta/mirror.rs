//! Settings of a node whose cluster mirrors another: flags, and the file's section `[mirror]`.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use meta_client::{Cluster, ClusterOptions, Dial, MetaUrl, Token};
use meta_server::Node;
use mirror_sync::{MirrorConfig, Sources, Supervisor};
use serde::Deserialize;

use super::settings;
use crate::service::node::mirror_target::NodeTarget;
use crate::service::node::regions;
use crate::show::failure::{Failure, Outcome};
use crate::show::units;
use crate::target::connect::source_token_file;
use crate::target::known_nodes;

/// In the data directory.
const SOURCE_NODES: &str = "source-nodes";

/// How often each node looks where the source's nodes are: if it is restarted when all that it was started with have moved, it still
/// finds them.
const FIND_EVERY: Duration = Duration::from_secs(2);

/// What is mirrored; the same on every node of the cluster.
#[derive(Args, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Options {
    /// Mirror the volumes of this source cluster: helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME].
    #[arg(long, value_name = "META-URL")]
    #[serde(rename = "of")]
    mirror_of: Option<String>,
    /// A volume to mirror, optionally with a different local name. May be repeated [default: all
    /// volumes].
    #[arg(long, value_name = "NAME[=NAME]", requires = "mirror_of")]
    #[serde(rename = "volumes")]
    mirror_volume: Vec<String>,
    /// The file with a replication token of the source [default: HELIOFS_MIRROR_TOKEN_FILE, then
    /// ~/.config/heliofs/mirror-token, /etc/heliofs/mirror-token and this cluster's token].
    #[arg(long, value_name = "FILE", requires = "mirror_of")]
    #[serde(rename = "token_file")]
    mirror_token_file: Option<PathBuf>,
    /// The name of this mirror's replication slots at the source [default: derived from the
    /// cluster's ID].
    #[arg(long, value_name = "NAME", requires = "mirror_of")]
    #[serde(rename = "name")]
    mirror_name: Option<String>,
    /// The most log that the source retains for this mirror. A mirror that falls further behind
    /// reloads the volume [default: 1G].
    #[arg(long, value_parser = units::parse_size, value_name = "SIZE", requires = "mirror_of")]
    #[serde(rename = "log_cap", deserialize_with = "settings::bytes")]
    mirror_log_cap: Option<u64>,
}

/// The cluster that is mirrored.
pub(super) struct Source {
    cluster: Cluster,
    /// Of the cluster that mirrors it.
    own: Token,
    config: MirrorConfig,
}

impl Options {
    /// As given; what the file says if no source is.
    pub(super) fn or_file(self, file: Self) -> Self {
        match self.mirror_of {
            Some(_) => self,
            None => file,
        }
    }

    /// `None`: this cluster mirrors nothing. `own` is this cluster's token, `dial` how its nodes reach each other.
    pub(super) fn resolve(self, own: &Token, dial: Dial) -> Outcome<Option<Source>> {
        let Some(url) = self.mirror_of else {
            // Of flags clap says so.
            let is_empty = self.mirror_volume.is_empty()
                && self.mirror_token_file.is_none()
                && self.mirror_name.is_none()
                && self.mirror_log_cap.is_none();
            return match is_empty {
                true => Ok(None),
                false => Err(Failure::usage("[mirror] lacks `of`, the source's META-URL")),
            };
        };
        let mut url: MetaUrl = url.parse()?;
        let token = match self.mirror_token_file.or_else(source_token_file) {
            Some(file) => Token::from_file(&file)?,
            None => own.clone(),
        };
        let slot = self.mirror_name.as_deref().unwrap_or_default();
        if !slot.is_empty() && !heliofs_admin::volume::format::is_name(slot) {
            return Err(Failure::usage(
                "--mirror-name must have 3 to 63 lower-case letters, digits and dashes",
            ));
        }
        let mut volumes: Vec<(String, String)> = self
            .mirror_volume
            .iter()
            .map(|pair| match pair.split_once('=') {
                Some((source, local)) => (source.to_owned(), local.to_owned()),
                None => (pair.clone(), pair.clone()),
            })
            .collect();
        if let Some(volume) = url.volume.take()
            && !volumes.iter().any(|(source, _)| *source == volume)
        {
            volumes.push((volume.clone(), volume));
        }
        for (at, (source, local)) in volumes.iter().enumerate() {
            if source.is_empty() || local.is_empty() {
                return Err(Failure::usage("--mirror-volume needs a name")
                    .hint("write NAME, or NAME-AT-THE-SOURCE=NAME-HERE"));
            }
            for name in [source, local] {
                heliofs_proto::input::check_text(
                    "name in --mirror-volume",
                    name,
                    heliofs_proto::input::NAME_BYTES_MAX,
                )
                .map_err(Failure::usage)?;
            }
            let before = &volumes[..at];
            if before.iter().any(|(s, l)| s == source || l == local) {
                return Err(Failure::usage(format!(
                    "--mirror-volume {source}={local}: one of the names is already in use"
                )));
            }
        }
        let config = MirrorConfig {
            url: url.to_string(),
            volumes,
            slot: self.mirror_name.unwrap_or_default(),
            log_bytes_max: self.mirror_log_cap.unwrap_or(0),
        };
        let options = ClusterOptions {
            dial,
            ..ClusterOptions::default()
        };
        let cluster = Cluster::new(url.peers, token, options);
        Ok(Some(Source {
            cluster,
            own: own.clone(),
            config,
        }))
    }
}

impl Source {
    /// Follows it while the node leads, until the node stops.
    pub(super) fn follow(self, node: &Node) -> Sources {
        let context = node.context();
        let target = Arc::new(NodeTarget(context.clone()));
        tracing::info!(source = self.config.url, "this cluster mirrors another");
        let file = context.config.data_dir.join(SOURCE_NODES);
        known_nodes::keep(file, &self.config.url, vec![self.cluster.clone()]);
        let (source, stop) = (self.cluster.clone(), context.cancel.clone());
        context.tasks.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                never = find_source(source) => match never {},
            }
        });
        let supervisor = Supervisor::new(self.cluster, self.own, target, self.config);
        regions::supervise(node, supervisor)
    }
}

async fn find_source(source: Cluster) -> Infallible {
    loop {
        match source.find_peers().await {
            Ok(()) => known_nodes::save(),
            // What is known stays; whoever follows the source says that it is away.
            Err(error) => tracing::debug!(%error, "cannot get the addresses of the source's nodes"),
        }
        tokio::time::sleep(FIND_EVERY).await;
    }
}
