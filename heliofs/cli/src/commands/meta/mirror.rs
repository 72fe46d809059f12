//! The sources that a node's cluster mirrors: flags, and the file's `[mirror]` sections.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use heliofs_proto::input::{NAME_BYTES_MAX, check_text};
use heliofs_proto::task::SpawnBoxed;
use heliofs_sdk::internal::cluster_options;
use meta_client::{Cluster, ClusterOptions, Dial, MetaUrl, Token};
use meta_server::Node;
use mirror_sync::{MirrorConfig, Sources};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::settings;
use crate::locate::connect::source_token_file;
use crate::locate::known_nodes;
use crate::service::node::regions;
use crate::show::failure::{Failure, Outcome};
use crate::show::units;

/// In the data directory.
const SOURCE_NODES: &str = "source-nodes";

/// How often each node looks where the source's nodes are: if it is restarted when all that it was started with have moved, it still
/// finds them.
const FIND_EVERY: Duration = Duration::from_secs(2);

/// What is mirrored; the same on every node of the cluster.
#[derive(Args, Clone, Default)]
pub(super) struct Options {
    /// Mirror the volumes of this source cluster: helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME[=NAME]].
    /// May be repeated for several sources.
    #[arg(long, value_name = "META-URL")]
    mirror_of: Vec<String>,
    /// A volume of the only source to mirror, optionally with a different local name. May be
    /// repeated [default: all volumes].
    #[arg(long, value_name = "NAME[=NAME]", requires = "mirror_of")]
    mirror_volume: Vec<String>,
    /// The file with a replication token of the source. Give it once, or once for each --mirror-of
    /// [default: HELIOFS_MIRROR_TOKEN_FILE, then ~/.config/heliofs/mirror-token,
    /// /etc/heliofs/mirror-token and this cluster's token].
    #[arg(long, value_name = "FILE", requires = "mirror_of")]
    mirror_token_file: Vec<PathBuf>,
    /// The CA certificates (PEM) of the source, which is then reached with TLS only. Give it once,
    /// or once for each --mirror-of [default: this node's TLS settings].
    #[arg(long, value_name = "FILE", requires = "mirror_of")]
    mirror_tls_ca: Vec<PathBuf>,
    /// The name of this mirror's replication slots at the source [default: derived from the
    /// cluster's ID].
    #[arg(long, value_name = "NAME", requires = "mirror_of")]
    mirror_name: Option<String>,
    /// The most log that the source retains for this mirror. A mirror that falls further behind
    /// reloads the volume [default: 1G].
    #[arg(long, value_parser = units::parse_size, value_name = "SIZE", requires = "mirror_of")]
    mirror_log_cap: Option<u64>,
}

/// The settings for one source.
#[derive(Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Section {
    of: Option<String>,
    volumes: Vec<String>,
    token_file: Option<PathBuf>,
    tls_ca: Option<PathBuf>,
    name: Option<String>,
    #[serde(deserialize_with = "settings::bytes")]
    log_cap: Option<u64>,
}

/// A cluster that is mirrored.
pub(super) type Source = (Cluster, MirrorConfig);

/// Reads one `[mirror]` or several `[[mirror]]`. An untagged enum would hide which key is wrong.
pub(super) fn sections<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Section>, D::Error> {
    struct OneOrSeveral;

    impl<'de> Visitor<'de> for OneOrSeveral {
        type Value = Vec<Section>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a section [mirror] or sections [[mirror]]")
        }

        fn visit_map<A: MapAccess<'de>>(self, one: A) -> Result<Self::Value, A::Error> {
            Section::deserialize(MapAccessDeserializer::new(one)).map(|it| vec![it])
        }

        fn visit_seq<A: SeqAccess<'de>>(self, all: A) -> Result<Self::Value, A::Error> {
            Vec::deserialize(SeqAccessDeserializer::new(all))
        }
    }

    from.deserialize_any(OneOrSeveral)
}

impl Options {
    /// As given; what the file says if no source is.
    pub(super) fn or_file(self, file: Vec<Section>) -> Outcome<Vec<Section>> {
        let count = self.mirror_of.len();
        if count == 0 {
            return Ok(file);
        }
        if count > 1 && !self.mirror_volume.is_empty() {
            return Err(Failure::usage("--mirror-volume needs a single --mirror-of")
                .hint("write --mirror-of META-URL/VOLUME[=NAME] for each volume"));
        }
        let nth = |flag: &str, files: &[PathBuf], index: usize| match files.len() {
            0 | 1 => Ok(files.first().cloned()),
            given if given == count => Ok(files.get(index).cloned()),
            given => {
                let why = format!("there are {given} of {flag}, but {count} of --mirror-of");
                Err(Failure::usage(why).hint("give one for all sources, or one for each in order"))
            }
        };
        let mut all = Vec::new();
        for (index, url) in self.mirror_of.into_iter().enumerate() {
            all.push(Section {
                of: Some(url),
                volumes: self.mirror_volume.clone(),
                token_file: nth("--mirror-token-file", &self.mirror_token_file, index)?,
                tls_ca: nth("--mirror-tls-ca", &self.mirror_tls_ca, index)?,
                name: self.mirror_name.clone(),
                log_cap: self.mirror_log_cap,
            });
        }
        Ok(all)
    }
}

impl Section {
    fn resolve(self, own: &Token, dial: &Dial) -> Outcome<Source> {
        let Some(of) = self.of else {
            return Err(Failure::usage("[mirror] lacks `of`, the source's META-URL"));
        };
        let (url, renamed) = split_local_name(&of);
        let mut url: MetaUrl = url.parse()?;
        let token = match self.token_file.or_else(source_token_file) {
            Some(file) => Token::from_file(&file)?,
            None => own.clone(),
        };
        let slot = self.name.unwrap_or_default();
        if !slot.is_empty() && !heliofs_admin::volume::format::is_name(&slot) {
            return Err(Failure::usage(
                "--mirror-name must have 3 to 63 lower-case letters, digits and dashes",
            ));
        }
        let mut volumes: Vec<_> = self.volumes.iter().map(|it| split_local_name(it)).collect();
        let in_url = url.volume.take().unwrap_or_default();
        let is_listed = volumes.iter().any(|(source, _)| *source == in_url);
        if renamed.is_some() || !in_url.is_empty() && !is_listed {
            volumes.push((in_url.as_str(), renamed));
        }
        let volumes = volumes
            .into_iter()
            .map(|(source, local)| (source.to_owned(), local.unwrap_or(source).to_owned()));
        let config = MirrorConfig {
            url: url.to_string(),
            volumes: volumes.collect(),
            slot,
            log_bytes_max: self.log_cap.unwrap_or(0),
        };
        let options = match self.tls_ca {
            None => ClusterOptions {
                dial: dial.clone(),
                ..ClusterOptions::default()
            },
            ca => cluster_options(ca)?,
        };
        Ok((Cluster::new(url.peers, token, options), config))
    }
}

fn split_local_name(text: &str) -> (&str, Option<&str>) {
    let parts = text.split_once('=');
    parts.map_or((text, None), |(source, local)| (source, Some(local)))
}

/// `own` is this cluster's token, and `dial` is how its nodes reach each other.
pub(super) fn resolve(all: Vec<Section>, own: &Token, dial: &Dial) -> Outcome<Vec<Source>> {
    let all = all.into_iter().filter(|it| *it != Section::default());
    let sources: Vec<Source> = all
        .map(|it| it.resolve(own, dial))
        .collect::<Outcome<_>>()?;
    // A volume keeps its slot's name when it moves from one source to another.
    if sources.windows(2).any(|it| it[0].1.slot != it[1].1.slot) {
        return Err(Failure::usage(
            "all [[mirror]] sections need the same `name`",
        ));
    }
    let (mut there, mut here) = (BTreeSet::new(), BTreeSet::new());
    for (_, config) in &sources {
        for (source, local) in &config.volumes {
            if source.is_empty() || local.is_empty() {
                return Err(Failure::usage("a volume to mirror needs a name")
                    .hint("write NAME, or NAME-AT-THE-SOURCE=NAME-HERE"));
            }
            for name in [source, local] {
                check_text("name of a volume to mirror", name, NAME_BYTES_MAX)
                    .map_err(Failure::usage)?;
            }
            if !there.insert(format!("{}/{source}", config.url)) || !here.insert(local.clone()) {
                return Err(Failure::usage(format!(
                    "cannot mirror {source} as {local}: one of the names is already in use"
                )));
            }
        }
    }
    Ok(sources)
}

/// Follows the sources while the node leads, until the node stops.
pub(super) fn follow(node: &Node, own: &Token, sources: Vec<Source>) -> Sources {
    let context = node.context();
    for (index, (cluster, config)) in sources.iter().enumerate() {
        tracing::info!(source = config.url, "this cluster mirrors another");
        let file = context.config.data_dir.join(match index {
            0 => SOURCE_NODES.to_owned(),
            _ => format!("{SOURCE_NODES}-{index}"),
        });
        known_nodes::keep(file, &config.url, vec![cluster.clone()]);
        let (finding, stop) = (find_source(cluster.clone()), context.cancel.clone());
        context
            .tasks
            .spawn_boxed(stop.run_until_cancelled_owned(finding));
    }
    regions::supervise(node, own, sources)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_one_section_or_several() {
        let read = |text: &str| toml::from_str::<settings::FileSettings>(text).map(|it| it.mirror);
        let two = "[[mirror]]\nof = 'helio://a'\n[[mirror]]\nof = 'helio://b'\ntls_ca = 'b.pem'";
        let cas: Vec<_> = read(two).unwrap().into_iter().map(|it| it.tls_ca).collect();
        assert_eq!(cas, [None, Some(PathBuf::from("b.pem"))]);
        for header in ["[mirror]", "[[mirror]]"] {
            assert_eq!(read(header).unwrap().len(), 1);
            let error = read(&format!("{header}\noff = 1")).err().unwrap();
            assert!(error.message().contains("off"), "{error}");
        }
    }

    #[test]
    fn flags_that_fit_no_single_source_are_rejected() {
        for (tokens, volumes, is_valid) in
            [(1, 0, true), (3, 0, true), (2, 0, false), (1, 1, false)]
        {
            let options = Options {
                mirror_of: vec!["helio://a".to_owned(); 3],
                mirror_token_file: vec![PathBuf::from("token"); tokens],
                mirror_volume: vec!["photos".to_owned(); volumes],
                ..Options::default()
            };
            assert_eq!(options.or_file(Vec::new()).is_ok(), is_valid);
        }
    }
}
