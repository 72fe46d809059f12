//! The mounts' side of writeback: two members take a segment instead of the bucket, and give it to readers until the bucket has it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use blockstore::{Dirty, Part};
use bytes::Bytes;
use futures::future::select_ok;
use heliofs_proto::ids::SegmentId;
use meta_client::Region;

use super::breaker::Admission;
use super::member::{Asked, Late, Member, Object};
use super::{Group, NamedGroup, place};
use crate::dirty::{self, FIRST, SECOND};

/// Pairs of members that are asked before the bucket is.
const PAIRS_MAX: usize = 2;

/// Says where the volume is now; `None`: the mount has ended.
pub(super) struct Whereabouts(pub(super) Box<dyn Fn() -> Option<Region> + Send + Sync>);

impl std::fmt::Debug for Whereabouts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Whereabouts")
    }
}

impl Group {
    /// From now on the cluster that `region` names is asked whether what the bucket lacks is dirty.
    pub fn ask_at(&self, region: impl Fn() -> Option<Region> + Send + Sync + 'static) {
        self.whereabouts
            .store(Some(Arc::new(Whereabouts(Box::new(region)))));
    }

    /// The two members that readers would ask first, of those that take segments.
    fn pair(&self, segment: SegmentId) -> Option<[Arc<Member>; 2]> {
        let (members, now) = (self.members.load(), Instant::now());
        let ranking = place::ranking(members.iter().map(|it| &it.name), segment);
        let ranked = ranking.into_iter().map(|at| Arc::clone(&members[at]));
        let mut willing = ranked.filter(|it| it.takes.lock().looks(now) != Admission::Out);
        Some([willing.next()?, willing.next()?])
    }

    /// See [`blockstore::Nearby::hand_over`].
    pub(super) async fn hand_over(&self, object: Object<'_>, pieces: &[Bytes]) -> bool {
        if !self.writeback.load(Ordering::Relaxed) {
            return false;
        }
        let mut whole = None;
        for _ in 0..PAIRS_MAX {
            let Some([first, second]) = self.pair(SegmentId(object.segment)) else {
                break;
            };
            let bytes: &Bytes = whole.get_or_insert_with(|| pieces.concat().into());
            let (client, bearer) = (&self.client, self.credentials.bearer());
            let holders = tokio::join!(
                first.hold(
                    client,
                    bearer.clone(),
                    object,
                    (FIRST, &second),
                    bytes.clone()
                ),
                second.hold(client, bearer, object, (SECOND, &first), bytes.clone()),
            );
            match holders {
                (Some(one), Some(other)) if one != other => {
                    self.metrics.handed_bytes.inc_by(bytes.len() as u64);
                    return true;
                }
                (Some(_), Some(_)) => {
                    second.takes_nothing(&format!("it is the same proxy as {}", first.name))
                }
                _ => {}
            }
        }
        false
    }

    /// See [`blockstore::Nearby::find_dirty`].
    pub(super) async fn find_dirty(&self, object: Object<'_>, part: &Part, attempt: u32) -> Dirty {
        let Some(region) = self.whereabouts.load_full().and_then(|it| it.0()) else {
            return Dirty::Never;
        };
        let said = match dirty::ask_for(&region, SegmentId(object.segment)).await {
            Ok(said) => said,
            Err(error) => {
                tracing::warn!(segment = object.segment, %error, "cannot check whether proxies have a segment that the bucket did not return");
                return Dirty::Never;
            }
        };
        match (said.segments.is_empty(), said.groups.is_empty()) {
            (true, true) => Dirty::Never,
            (true, false) => Dirty::Settled,
            (false, true) => Dirty::OutOfReach,
            (false, false) => {
                let asked = said
                    .groups
                    .into_iter()
                    .map(|group| Box::pin(self.search(group.into(), object, part, attempt)));
                select_ok(asked)
                    .await
                    .map_or(Dirty::OutOfReach, |(bytes, _)| Dirty::Found(bytes))
            }
        }
    }

    /// Asks one member of a group after the other, the likely holders first.
    async fn search(
        &self,
        group: NamedGroup,
        object: Object<'_>,
        part: &Part,
        attempt: u32,
    ) -> Result<Bytes, ()> {
        let mut ranking = place::ranking(&group.members, SegmentId(object.segment));
        let skipped = attempt as usize % ranking.len().max(1);
        ranking.rotate_left(skipped);
        for at in ranking {
            let member = Member::new(group.members[at].clone(), 0, self.credentials.scheme());
            let asked = match part {
                Part::Range(range) => Asked::Range(range.clone()),
                Part::Tail(length) => Asked::Tail(*length),
            };
            match member
                .get(
                    &self.client,
                    self.credentials.bearer(),
                    object,
                    asked,
                    &Late::default(),
                )
                .await
            {
                Ok(got) => return Ok(got.bytes),
                Err(refused) => {
                    tracing::debug!(member = %member.name, %refused, "a proxy did not return a dirty segment")
                }
            }
        }
        Err(())
    }
}
