//! Finds the cluster that took a volume over from a mirror's source, and records it as the source.
//!
//! After a planned promotion the source names its successor. After a forced one it cannot, so the
//! mirror asks the source's other mirrors.

use futures::future::join_all;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1::{self, MirrorObstacle};
use meta_client::ClusterError;
use meta_client::error::ErrorKind;

use crate::sources::{Link, epoch_of, explain};
use crate::upstream::{Stalled, Upstream};
use crate::{fence, record};

/// How many promotions in a row a mirror can have missed. It also ends a cycle of referrals.
const HOPS_MAX: usize = 4;

/// A cluster that may accept writes to the volume.
struct Candidate {
    url: String,
    /// The volume's name there, unless the URL has one.
    volume: String,
    /// Whether an administrator made it the successor. Other candidates must say that they were
    /// promoted, since a cluster may hold a restored copy in the place of its mirror.
    is_referred: bool,
    /// An earlier epoch is no news.
    epoch_min: u32,
}

impl Candidate {
    /// Where a volume that does not accept writes says that they go. A superseded source may have
    /// that address from the holder of a replication token, so no token is sent there.
    fn referred_by(volume: &v1::Volume, epoch_min: u32) -> Option<Self> {
        let mirror = volume
            .mirror
            .as_ref()
            .filter(|it| !it.superseded && !it.drill)?;
        Some(Self {
            url: mirror.source.clone(),
            volume: mirror.volume.clone(),
            is_referred: true,
            epoch_min: epoch_min.max(epoch_of(volume)),
        })
    }
}

impl Upstream {
    /// Records the successor if there is one, or says why the mirror is left behind. `theirs` is
    /// the volume at the source if that responds, and `silent` lists the mirrors it has lost.
    pub(crate) async fn seek_successor(
        &self,
        local: &v1::Volume,
        theirs: Option<&v1::Volume>,
        silent: &[u32],
    ) -> Option<Stalled> {
        let volume = VolumeId(local.id);
        let regions = self.target.regions(volume);
        let candidates = self.candidates(local, &regions, theirs, silent);
        let asked = candidates
            .into_iter()
            .map(|it| self.examine(it, local, &regions.token));
        let results = join_all(asked).await;
        // Of two routes to one cluster the first is taken.
        let found = results.iter().flatten().flatten().rev();
        if let Some(successor) = found.max_by_key(|it| it.epoch) {
            return self.adopt(volume, &regions, successor).await;
        }
        let errors = results.iter().filter_map(|it| it.as_ref().err());
        let error = errors.max_by_key(|it| it.kind() == ErrorKind::Refused);
        let is_rejected = error.is_some_and(|it| it.kind() == ErrorKind::Refused);
        let Some(theirs) = theirs else {
            return error.filter(|_| is_rejected).map(|error| Stalled {
                doing: Doing::CutOff,
                obstacle: MirrorObstacle::SourceUnreachable,
                why: format!(
                    "the source does not respond, and another mirror may have been promoted: {}",
                    explain(error)
                ),
            });
        };
        let demoted = theirs
            .mirror
            .as_ref()
            .filter(|it| it.sealed || it.superseded)?;
        let cause = match error {
            Some(error) => explain(error),
            None if demoted.superseded => {
                "name the new source with `heliofs mirror rejoin`".to_owned()
            }
            // The promotion is still in progress, so nobody has newer data.
            None => return None,
        };
        Some(Stalled {
            doing: if is_rejected {
                Doing::Refused
            } else {
                Doing::Retrying
            },
            obstacle: MirrorObstacle::Unspecified,
            why: format!("the source was {}; {cause}", demoted.reason),
        })
    }

    fn candidates(
        &self,
        local: &v1::Volume,
        regions: &v1::VolumeRegions,
        theirs: Option<&v1::Volume>,
        silent: &[u32],
    ) -> Vec<Candidate> {
        let (applied, _) = self.target.head(VolumeId(local.id)).unwrap_or_default();
        let recorded = regions.source.as_ref().map_or(0, |it| it.epoch);
        let epoch = applied
            .epoch
            .0
            .max(recorded)
            .max(theirs.map_or(0, epoch_of));
        let followed = local.mirror.as_ref().map_or(0, |it| it.source_cluster);
        // A mirror that was set up behind another mirror stays there.
        let was_writer = followed != 0 && regions.writer_cluster == followed;
        let retired = theirs.filter(|theirs| {
            let mirror = theirs.mirror.as_ref();
            mirror.is_some_and(|it| was_writer || it.was_handed_over())
        });
        let is_lost = theirs.is_none() || retired.is_some();
        let peers = regions.peers.iter();
        let peers = peers.filter(|it| is_lost || silent.contains(&it.cluster_id));
        let original = self
            .flagged()
            .filter(|_| is_lost && regions.source.is_some());
        let urls = peers.map(|it| it.url.clone());
        let urls = urls.chain(original.as_ref().map(Link::volume_url));
        let unreferred = urls.map(|url| Candidate {
            url,
            volume: self.name.clone(),
            is_referred: false,
            epoch_min: epoch + 1,
        });
        let referred = retired.and_then(|it| Candidate::referred_by(it, epoch));
        unreferred.chain(referred).collect()
    }

    /// Follows referrals from a candidate to a cluster that accepts writes to the volume.
    async fn examine(
        &self,
        mut candidate: Candidate,
        local: &v1::Volume,
        token: &str,
    ) -> Result<Option<v1::RecordedSource>, ClusterError> {
        let members = self.target.members();
        for _ in 0..HOPS_MAX {
            let link = self
                .sources
                .connect(&candidate.url, &candidate.volume, token);
            let link = link.map_err(ClusterError::Invalid)?;
            if link.cluster.peers().iter().any(|it| members.contains(it)) {
                break;
            }
            let there = link.get_volume().await?;
            let epoch = epoch_of(&there);
            let is_same = there.id == local.id && fence::prefix(&there) == fence::prefix(local);
            if !is_same || epoch < candidate.epoch_min {
                break;
            }
            if there.mirror.is_some() {
                match Candidate::referred_by(&there, epoch) {
                    // Only a cluster that has seen a promotion knows more than the source.
                    Some(next) if !candidate.is_referred || epoch > candidate.epoch_min => {
                        candidate = next;
                    }
                    _ => break,
                }
                continue;
            }
            if !candidate.is_referred {
                let asked = link.cluster.exchange_regions(&link.volume, None);
                if !link.ask(asked).await?.is_some_and(|it| it.promoted) {
                    break;
                }
            }
            let cluster_id = link.cluster_id().await?;
            let url = link.volume_url();
            let found = v1::RecordedSource {
                address: Some(v1::RegionAddress { cluster_id, url }),
                epoch,
                ..Default::default()
            };
            return Ok((Some(cluster_id) != self.target.cluster_id()).then_some(found));
        }
        Ok(None)
    }

    async fn adopt(
        &self,
        volume: VolumeId,
        before: &v1::VolumeRegions,
        successor: &v1::RecordedSource,
    ) -> Option<Stalled> {
        let url = successor.address.clone().unwrap_or_default().url;
        let is_known = before.source.as_ref().is_some_and(|it| {
            let cluster = |it: &v1::RecordedSource| it.address.as_ref().map(|it| it.cluster_id);
            it.epoch == successor.epoch && cluster(it) == cluster(successor)
        });
        let set = |regions: &mut v1::VolumeRegions| {
            // An operator may have chosen a source during the search.
            if !is_known && regions.source == before.source {
                regions.source = Some(successor.clone());
                regions.source_nodes.clear();
            }
        };
        let (doing, next) = match record::edit(self.target.as_ref(), volume, set).await {
            Ok(true) => (Doing::Starting, "this mirror is switching to it"),
            Ok(false) => (
                Doing::Upgrade,
                "to follow it, all nodes here must run this release without --keep-core-level",
            ),
            Err(failed) => {
                tracing::warn!(volume = self.name, ?failed, "cannot record the new source");
                (Doing::Retrying, "this cluster has not recorded that yet")
            }
        };
        let why = format!("{url} was promoted; {next}");
        let obstacle = MirrorObstacle::Unspecified;
        Some(Stalled {
            doing,
            obstacle,
            why,
        })
    }
}
