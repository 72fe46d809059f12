//! The clusters that may write a volume, one at a time: the one where it is written in the highest epoch is the one to talk to.

mod set;

use std::future::pending;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::v1;
use tokio::time::{Instant, timeout_at};

pub use self::set::RegionSet;
use crate::cluster::Cluster;
use crate::error::{AttachError, ClusterError};
use crate::url::MetaUrl;

/// A cluster that does not say within this time how it stands is passed over.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Once one says that it writes the volume, the others have this long to say that they do in a later epoch.
const LATER_WITHIN: Duration = Duration::from_secs(2);

/// A cluster, and what the volume is called there.
#[derive(Clone)]
pub struct Region {
    /// Its nodes.
    pub cluster: Cluster,
    /// The volume's name.
    pub volume: String,
}

/// How a cluster stands to a volume. Whoever follows the volume goes to the greatest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Reign {
    /// The epoch that it is in there.
    pub(crate) epoch: Epoch,
    /// It is written there: no mirror, and not handed over. One cluster at most per epoch.
    pub(crate) writes: bool,
}

/// What a cluster says of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Standing {
    pub(crate) reign: Reign,
    /// Each epoch's first position.
    epochs: Vec<Position>,
    volume_id: u32,
    /// Where the cluster believes that the volume is written, if not in the cluster itself.
    source: Option<MetaUrl>,
    /// The cluster is a former source that has not rejoined.
    handed_over: bool,
}

impl From<v1::Volume> for Standing {
    fn from(volume: v1::Volume) -> Self {
        let position = volume.position.map(Position::from).unwrap_or_default();
        let mirror = volume.mirror.as_ref();
        let source = mirror.and_then(|mirror| {
            // A source that learned of its successor from the bucket alone has no address for it.
            let mut url: MetaUrl = mirror.source.parse().ok()?;
            url.volume.get_or_insert_with(|| mirror.volume.clone());
            Some(url)
        });
        Self {
            volume_id: volume.id,
            source,
            handed_over: mirror.is_some_and(v1::MirrorOf::was_handed_over),
            reign: Reign {
                epoch: position.epoch,
                writes: volume.mirror.is_none(),
            },
            epochs: volume.epochs.into_iter().map(Position::from).collect(),
        }
    }
}

impl Standing {
    /// Whether what happened up to `position` is a part of the volume's history there, or may become one.
    pub(crate) fn has(&self, position: Position) -> bool {
        position.abandoned_at(self.epochs.iter().copied()).is_none()
    }
}

async fn look(region: &Region) -> Result<Standing, ClusterError> {
    let asked = async {
        let volume = region.cluster.get_volume(&region.volume).await?;
        // We may have no session there, which would be told. If it does not say, the next look asks again.
        if let Err(error) = region.cluster.find_peers().await {
            tracing::debug!(%error, "a cluster did not report its nodes' addresses");
        }
        Ok(volume)
    };
    match tokio::time::timeout(ANSWER_WITHIN, asked).await {
        Ok(answer) => answer.map(Standing::from),
        Err(_) => Err(silent(region)),
    }
}

/// How the only cluster stands to the volume, for a session that follows one that ended there; nothing is known if it does not say.
pub(crate) async fn standing(region: &Region) -> Standing {
    look(region).await.unwrap_or_default()
}

fn silent(region: &Region) -> ClusterError {
    ClusterError::NoNode {
        peers: region.cluster.peers().join(", "),
        detail: "no response in time".to_owned(),
    }
}

/// What all of them say, in their order.
async fn look_at_all(regions: &[Region]) -> Vec<Result<Standing, ClusterError>> {
    let mut found: Vec<_> = regions.iter().map(|region| Err(silent(region))).collect();
    let looks = regions.iter().enumerate();
    let mut looks: FuturesUnordered<_> = looks
        .map(|(index, region)| async move { (index, look(region).await) })
        .collect();
    let mut until = Instant::now() + ANSWER_WITHIN * 2;
    while let Ok(Some((index, standing))) = timeout_at(until, looks.next()).await {
        if standing
            .as_ref()
            .is_ok_and(|standing| standing.reign.writes)
        {
            until = until.min(Instant::now() + LATER_WITHIN);
        }
        found[index] = standing;
    }
    found
}

/// The greatest of those that answered; of equals the first.
fn greatest<E>(found: &[Result<Standing, E>]) -> Option<(usize, &Standing)> {
    let answered = found.iter().enumerate();
    let answered = answered.filter_map(|(index, standing)| Some((index, standing.as_ref().ok()?)));
    answered.rev().max_by_key(|(_, standing)| standing.reign)
}

fn log_silent(regions: &[Region], found: &[Result<Standing, ClusterError>]) {
    for (region, standing) in regions.iter().zip(found) {
        if let Err(error) = standing {
            // A wrong name or token would be noticed only when the volume is to go there.
            tracing::warn!(volume = region.volume, %error, "a cluster did not report its role for the volume");
        }
    }
}

/// Where the volume is written in the highest epoch or, while nobody writes it, mirrored: an index.
///
/// Errors: none of them answers, or only such as stand below `least`.
fn pick(
    regions: &[Region],
    found: Vec<Result<Standing, ClusterError>>,
    least: Reign,
) -> Result<(usize, Standing), AttachError> {
    match greatest(&found) {
        Some((index, standing)) if standing.reign >= least => Ok((index, standing.clone())),
        Some((index, standing)) => {
            let at = regions[index].cluster.peers().join(", ");
            let (known, epoch) = (least.epoch, standing.reign.epoch);
            let detail = match epoch < known {
                true => format!(
                    "the volume has reached epoch {known}, but the clusters that respond ({at}) \
                     are in epoch {epoch}"
                ),
                false => format!("the clusters that respond ({at}) are not the volume's source"),
            };
            Err(ClusterError::Invalid(detail).into())
        }
        None => {
            let errors = regions.iter().zip(found);
            let errors = errors.filter_map(|(region, standing)| Some((region, standing.err()?)));
            // What somebody says is told rather than that others are silent.
            let told = errors.min_by_key(|(_, error)| matches!(error, ClusterError::NoNode { .. }));
            Err(match told {
                Some((region, ClusterError::NotFound(detail))) => AttachError::NoVolume {
                    volume: region.volume.clone(),
                    detail,
                },
                Some((_, error)) => error.into(),
                None => ClusterError::Invalid("no cluster was specified".to_owned()).into(),
            })
        }
    }
}

/// Which region to talk to: see the module. The only one is not asked.
///
/// Errors: none answers.
pub async fn newest(regions: &[Region]) -> Result<usize, AttachError> {
    choose(regions, false).await
}

/// Like [`newest`], but it also fails if none says that it writes the volume, and one that may do so
/// has not told. The others may be far behind that one.
#[doc(hidden)]
pub async fn current(regions: &[Region]) -> Result<usize, AttachError> {
    choose(regions, true).await
}

async fn choose(regions: &[Region], needs_writer: bool) -> Result<usize, AttachError> {
    match regions.len() {
        1 => Ok(0),
        _ => {
            let found = look_at_all(regions).await;
            if needs_writer && let Some(error) = set::missing_writer(&found) {
                return Err(error.clone().into());
            }
            log_silent(regions, &found);
            pick(regions, found, Reign::default()).map(|(index, _)| index)
        }
    }
}

/// Waits until the volume is another region's than that of index `at`, looking every `pause`. `ours`: how that stands.
pub(crate) async fn successor(
    regions: &RegionSet,
    at: usize,
    ours: impl Fn() -> Reign,
    pause: Duration,
) -> (usize, Standing) {
    if !regions.may_move() {
        return pending().await;
    }
    loop {
        let regions = regions.all();
        let others = regions.iter().enumerate();
        let others = others.map(|(index, region)| async move {
            match index == at {
                true => Err(None),
                false => look(region).await.map_err(Some),
            }
        });
        let found = join_all(others).await;
        if let Some((index, standing)) = greatest(&found)
            && standing.reign.writes
            && standing.reign > ours()
        {
            return (index, standing.clone());
        }
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(epoch: u32, seq: u64) -> Position {
        Position {
            epoch: Epoch(epoch),
            seq,
        }
    }

    fn standing(epoch: u32, writes: bool) -> Result<Standing, ()> {
        let reign = Reign {
            epoch: Epoch(epoch),
            writes,
        };
        Ok(Standing {
            reign,
            ..Standing::default()
        })
    }

    #[test]
    fn the_highest_epoch_is_gone_to_and_in_it_the_one_that_writes() {
        let chosen = |found: &[Result<Standing, ()>]| greatest(found).map(|(index, _)| index);
        // A mirror and its source; the source after a planned promotion, and after a forced one.
        assert_eq!(chosen(&[standing(0, false), standing(0, true)]), Some(1));
        assert_eq!(chosen(&[standing(0, false), standing(1, true)]), Some(1));
        assert_eq!(chosen(&[standing(1, true), standing(0, true)]), Some(0));
        // In the middle of a hand-over nobody writes it.
        assert_eq!(chosen(&[standing(0, false), standing(0, false)]), Some(0));
        assert_eq!(chosen(&[Err(()), standing(0, false)]), Some(1));
        assert_eq!(chosen(&[Err(())]), None);
    }

    #[test]
    fn what_lies_behind_the_begin_of_a_later_epoch_was_lost() {
        let standing = Standing::from(v1::Volume {
            position: Some(at(2, 90).into()),
            epochs: vec![at(0, 1).into(), at(1, 50).into(), at(2, 70).into()],
            ..v1::Volume::default()
        });
        assert_eq!(standing.reign.epoch, Epoch(2));
        for kept in [
            at(0, 49),
            at(1, 50),
            at(1, 69),
            at(2, 70),
            at(2, 100),
            at(3, 1),
        ] {
            assert!(standing.has(kept), "{kept}");
        }
        for lost in [at(0, 50), at(0, 80), at(1, 70)] {
            assert!(!standing.has(lost), "{lost}");
        }
    }
}
