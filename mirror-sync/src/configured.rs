//! The sources that `--mirror-of` names, and how a leader without that flag finds them.
//!
//! Each mirror stores its source in the replicated record of its regions. A source is therefore
//! remembered for as long as something is mirrored from it, and no command has to remove it.

use std::path::PathBuf;

use heliofs_proto::v1;
use meta_client::{Cluster, ClusterOptions, Dial, MetaUrl, Token};

use crate::sources::Link;
use crate::supervise::MirrorConfig;

/// A source cluster, with its own token and CA.
#[derive(Clone)]
pub(crate) struct Configured {
    pub(crate) cluster: Cluster,
    pub(crate) config: MirrorConfig,
    /// What it was made of, if it does not come from this node's flags.
    pub(crate) stored: Option<v1::ConfiguredSource>,
}

impl Configured {
    /// Connects to a stored source. `own` is how the nodes of this cluster reach each other.
    pub(crate) fn restore(
        stored: v1::ConfiguredSource,
        own: &ClusterOptions,
        find_token: &dyn Fn() -> Result<Token, String>,
    ) -> Result<Self, String> {
        let url = stored.url.parse::<MetaUrl>().map_err(|it| it.to_string())?;
        let token = match stored.token.as_str() {
            "" => find_token()?,
            text => Token::new(text).map_err(|it| it.to_string())?,
        };
        let mut options = own.clone();
        if !stored.tls_ca.is_empty() {
            let dial = Dial::trusting(PathBuf::from(&stored.tls_ca));
            options.dial = dial.map_err(|it| it.to_string())?;
        }
        let cluster = Cluster::new(url.peers, token, options);
        cluster.learn_peers(&stored.nodes);
        let mut volumes = Vec::from_iter(stored.volumes.clone());
        volumes.sort();
        let config = MirrorConfig {
            url: stored.url.clone(),
            volumes,
            slot: stored.slot.clone(),
            log_bytes_max: stored.log_bytes_max,
        };
        Ok(Self {
            cluster,
            config,
            stored: Some(stored),
        })
    }

    /// What another leader needs to follow this source. The cluster's `own_token` and the CA of its
    /// `own` options are left out, because every node has them.
    pub(crate) fn to_store(&self, own_token: &Token, own: &ClusterOptions) -> v1::ConfiguredSource {
        let described = self.stored.clone().unwrap_or_else(|| {
            let token = Some(self.cluster.token()).filter(|it| it.secret() != own_token.secret());
            let ca = self.cluster.options().dial.ca();
            let ca = ca.filter(|ca| Some(*ca) != own.dial.ca());
            // Another node may run in another directory.
            let ca = ca.map(|ca| std::path::absolute(ca).unwrap_or_else(|_| ca.to_owned()));
            v1::ConfiguredSource {
                url: self.config.url.clone(),
                volumes: self.config.volumes.iter().cloned().collect(),
                slot: self.config.slot.clone(),
                log_bytes_max: self.config.log_bytes_max,
                token: token.map(|it| it.secret().to_owned()).unwrap_or_default(),
                tls_ca: ca.unwrap_or_default().to_string_lossy().into_owned(),
                ..v1::ConfiguredSource::default()
            }
        });
        v1::ConfiguredSource {
            nodes: self.cluster.learned(),
            ..described
        }
    }

    pub(crate) fn link(&self, volume: &str) -> Link {
        Link {
            url: self.config.url.clone(),
            volume: volume.to_owned(),
            cluster: self.cluster.clone(),
        }
    }

    pub(crate) fn covers(&self, volume: &str) -> bool {
        let named = &self.config.volumes;
        named.is_empty() || named.iter().any(|(there, _)| there == volume)
    }

    /// Whether one of `peers` is an address that was given for it, or that it advertises.
    pub(crate) fn is_at(&self, peers: &[String]) -> bool {
        let mut known = self.cluster.peers().into_iter().chain(self.cluster.first());
        known.any(|it| peers.contains(&it))
    }
}

/// The source that the mirror `volume` has stored. Once the volume follows another cluster, it is
/// kept only for its token and for a failback, and no further volumes are taken from it.
pub(crate) fn stored_by(
    volume: &v1::Volume,
    regions: v1::VolumeRegions,
) -> Option<v1::ConfiguredSource> {
    let (mut stored, mirror) = (regions.configured?, volume.mirror.as_ref()?);
    if regions.source.is_some() && mirror.source != stored.url {
        stored.volumes = [(mirror.volume.clone(), volume.name.clone())].into();
    }
    Some(stored)
}

/// The `stored` sources that a leader uses beside those of its own flags.
///
/// Flags that name a source which is not stored replace all of them, because it may be the new
/// address of any.
pub(crate) fn missing(
    flagged: &[&str],
    mut stored: Vec<v1::ConfiguredSource>,
) -> Vec<v1::ConfiguredSource> {
    if !flagged
        .iter()
        .all(|url| stored.iter().any(|it| it.url == *url))
    {
        return Vec::new();
    }
    stored.retain(|it| !flagged.contains(&it.url.as_str()));
    let mut distinct: Vec<v1::ConfiguredSource> = Vec::new();
    for source in stored {
        let is_same =
            |it: &v1::ConfiguredSource| it.url == source.url && it.volumes == source.volumes;
        if !distinct.iter().any(is_same) {
            distinct.push(source);
        }
    }
    distinct
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_source_gives_no_further_volumes() {
        let volumes = |followed: &str| {
            let volume = v1::Volume {
                mirror: Some(v1::MirrorOf {
                    source: followed.to_owned(),
                    ..v1::MirrorOf::default()
                }),
                ..v1::Volume::default()
            };
            let regions = v1::VolumeRegions {
                source: Some(v1::RecordedSource::default()),
                configured: Some(v1::ConfiguredSource {
                    url: "west".to_owned(),
                    ..v1::ConfiguredSource::default()
                }),
                ..v1::VolumeRegions::default()
            };
            stored_by(&volume, regions).unwrap().volumes.len()
        };
        assert_eq!([volumes("west"), volumes("east")], [0, 1]);
    }

    #[test]
    fn stored_sources_fill_in_for_missing_flags_and_yield_to_other_ones() {
        let used = |flagged: &[&str]| {
            let stored = ["west", "east", "west"].map(|url| v1::ConfiguredSource {
                url: url.to_owned(),
                ..v1::ConfiguredSource::default()
            });
            Vec::from_iter(missing(flagged, stored.into()).into_iter().map(|it| it.url))
        };
        assert_eq!(used(&[]), ["west", "east"]);
        assert_eq!(used(&["west"]), ["east"]);
        assert!(used(&["east", "west"]).is_empty());
        assert!(used(&["west", "east-moved"]).is_empty());
    }
}
