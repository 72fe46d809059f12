//! What lies behind a mirror's source: who writes the volume, how old the source's state is, and
//! what its bucket has. Each mirror adds this to its own status, which its mirrors read in turn.

use std::time::Instant;

use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1;
use meta_client::lineage::{self, Role};

use crate::follow::Failed;
use crate::record;
use crate::sources::Link;
use crate::upstream::Upstream;

/// Clusters that mirror each other would otherwise repeat each other's lists without end.
const REGIONS_MAX: usize = 8;

/// What a source has last said of itself.
#[derive(Default)]
pub(crate) struct Chain {
    /// With the moment at which it was asked. `None`: it is not a mirror.
    upstream: Option<(v1::Upstream, Instant)>,
    source_complete: Option<v1::Position>,
    live_writer: String,
}

impl Chain {
    /// From the source's status. `own` is this cluster's id.
    fn new(source: v1::MirrorStatus, own: u32, asked: Instant) -> Self {
        let of = source
            .mirror
            .as_ref()
            .filter(|it| !it.was_handed_over() && !it.drill);
        let is_filling = source
            .copies
            .as_ref()
            .is_some_and(v1::CopyState::is_filling);
        let upstream = of.map(|of| {
            let behind = source.upstream.clone().unwrap_or_default();
            let next = v1::RegionAddress {
                cluster_id: of.source_cluster,
                url: format!("{}/{}", of.source, of.volume),
            };
            let regions = std::iter::once(next).chain(behind.regions);
            v1::Upstream {
                regions: regions
                    .take_while(|it| it.cluster_id != own)
                    .take(REGIONS_MAX)
                    .collect(),
                lag_ms: source.lag().map(|it| it.as_millis() as u64),
                head: source.source_head,
                doing: match source.doing() {
                    Doing::Following => behind.doing,
                    _ => source.doing.clone(),
                },
            }
        });
        Self {
            source_complete: (of.is_some() || is_filling)
                .then(|| source.complete.unwrap_or_default()),
            upstream: upstream.map(|it| (it, asked)),
            live_writer: String::new(),
        }
    }

    /// If the source is a mirror itself, the last position whose objects its bucket has.
    pub(crate) fn copied(&self) -> Option<Position> {
        self.upstream.as_ref()?;
        self.source_complete.map(Position::from)
    }

    /// Turns a status that describes the link to the source into one that describes the whole chain.
    pub(crate) fn add_to(&self, status: &mut v1::MirrorStatus, now: Instant) {
        status.upstream = self.upstream.as_ref().map(|it| it.0.clone());
        status.source_complete = self.source_complete;
        status.live_writer.clone_from(&self.live_writer);
        let Some((upstream, asked)) = &self.upstream else {
            return;
        };
        let age = now.saturating_duration_since(*asked).as_millis() as u64;
        status.lag_ms = status
            .lag_ms
            .max(age)
            .saturating_add(upstream.lag_ms.unwrap_or(0));
        let heads = [status.source_head, upstream.head].map(|it| it.map(Position::from));
        if let Some(head) = heads[0].max(heads[1]) {
            status.source_head = Some(head.into());
            status.lag_entries = head
                .seq
                .saturating_sub(status.applied.unwrap_or_default().seq);
        }
    }
}

impl Upstream {
    /// Asks a source that is a mirror, or has been one, for its status. `theirs` is its volume.
    pub(crate) async fn hear_of_chain(
        &self,
        source: &Link,
        theirs: &v1::Volume,
    ) -> Result<(), Failed> {
        let mut chain = Chain::default();
        if theirs.mirror.is_some() || theirs.second.is_some() {
            let (own, asked) = (self.target.cluster_id().unwrap_or_default(), Instant::now());
            let mut all = source
                .ask(source.cluster.mirror_status(Some(&source.volume)))
                .await?;
            chain = Chain::new(all.pop().unwrap_or_default(), own, asked);
        }
        let regions = chain.upstream.as_ref().map(|it| it.0.regions.clone());
        *self.chain.lock() = chain;
        if let Some(local) = self.local() {
            let set =
                |it: &mut v1::VolumeRegions| it.upstream = regions.clone().unwrap_or_default();
            record::edit(self.target.as_ref(), VolumeId(local.id), set).await?;
        }
        Ok(())
    }

    /// Finds out whether the writer behind a silent source is alive.
    pub(crate) async fn look_for_writer(&self, local: &v1::Volume, source: &Link) {
        let heard = self
            .chain
            .lock()
            .upstream
            .as_ref()
            .map(|it| it.0.regions.clone());
        let Some(writer) = heard.unwrap_or_else(|| self.regions().upstream).pop() else {
            return;
        };
        let origin = local.origin().unwrap_or_default();
        let role = lineage::role(&writer.url, origin, source.cluster.options()).await;
        let is_alive = matches!(role, Role::Writer(_) | Role::Unknown(_));
        self.chain.lock().live_writer = if is_alive { writer.url } else { String::new() };
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The status of a mirror of the cluster `source`, 100 ms behind `before`.
    fn behind(source: u32, before: Option<v1::MirrorStatus>) -> v1::MirrorStatus {
        let mut status = v1::MirrorStatus {
            mirror: Some(v1::MirrorOf {
                source_cluster: source,
                ..Default::default()
            }),
            lag_ms: 100,
            contact_ms: Some(0),
            ..v1::MirrorStatus::of(Doing::Following, "")
        };
        let now = Instant::now();
        Chain::new(before.unwrap_or_default(), source + 1, now).add_to(&mut status, now);
        status
    }

    #[test]
    fn the_end_of_a_chain_knows_the_writer_and_the_worst_link() {
        let first = v1::MirrorStatus {
            doing: Doing::Paused.name().to_owned(),
            lag_ms: 15_000,
            source_head: Some(v1::Position { epoch: 0, seq: 9 }),
            ..behind(1, None)
        };
        assert_eq!((&first.upstream, first.source_complete), (&None, None));
        let last = behind(3, Some(behind(2, Some(first.clone()))));
        assert_eq!(
            (last.lag(), last.lag_entries),
            (Some(Duration::from_millis(15_200)), 9)
        );
        let upstream = last.upstream.unwrap();
        let regions: Vec<_> = upstream.regions.iter().map(|it| it.cluster_id).collect();
        assert_eq!((regions, upstream.doing.as_str()), (vec![2, 1], "paused"));

        let unmeasured = v1::MirrorStatus {
            contact_ms: None,
            ..first
        };
        assert_eq!(behind(3, Some(behind(2, Some(unmeasured)))).lag(), None);
    }
}
