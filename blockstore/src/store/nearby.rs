//! Caches that are nearer than the bucket. They are asked first: whatever they give is verified like bytes of the bucket, which answers
//! when they don't. Only a dirty segment depends on them: one that they took instead of the bucket, and have yet to upload.

use std::fmt::Debug;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use heliofs_proto::ids::SegmentId;

use super::buckets::Replica;
use super::fetch::Shared;
use super::warmup::Action;
use crate::object::Bucket;
use crate::{Kind, StoreError};

/// Between two looks for a dirty segment whose holders are out of reach.
const DIRTY_PAUSE: Duration = Duration::from_millis(250);

/// A part of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Part {
    /// These bytes; fewer when it ends before.
    Range(Range<u64>),
    /// The last so many bytes; all when it is shorter.
    Tail(u64),
}

impl Part {
    pub(super) async fn get(&self, bucket: &Bucket, name: &str) -> Result<Bytes, StoreError> {
        match self {
            Self::Range(range) => bucket.get_range(name, range.clone()).await,
            Self::Tail(length) => bucket.get_tail(name, *length).await,
        }
    }

    /// Bytes at most.
    pub fn length(&self) -> u64 {
        match self {
            Self::Range(range) => range.end - range.start,
            Self::Tail(length) => *length,
        }
    }

    pub(super) fn of(&self, whole: &Bytes) -> Bytes {
        let length = whole.len();
        let within = |at: u64| usize::try_from(at).unwrap_or(length).min(length);
        match self {
            Self::Range(range) => whole.slice(within(range.start)..within(range.end)),
            Self::Tail(tail) => whole.slice(length - within(*tail)..),
        }
    }
}

/// What a cache gave.
#[derive(Clone, Debug)]
pub struct Near {
    /// Unverified.
    pub bytes: Bytes,
    /// Who gave them; means something to [`Nearby`] only.
    pub givers: u64,
}

/// What caches say of a segment that the bucket did not give.
#[derive(Debug)]
pub enum Dirty {
    /// They take no segments of this volume.
    Never,
    /// It is not dirty, though it may have been a moment ago.
    Settled,
    /// It is, and those who have it don't answer.
    OutOfReach,
    /// The part that was asked for; unverified.
    Found(Bytes),
}

/// Where bytes came from.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Origin {
    Near(u64),
    Replica,
    Own,
    Second,
}

/// Caches of one volume's objects.
pub trait Nearby: Debug + Send + Sync {
    /// Whether there is anybody to ask now.
    fn is_there(&self) -> bool;

    /// Gives a part of an object. `bucket` asks the bucket for the same, as soon as it is polled, and says whether it got it: for when
    /// nobody near answers in time.
    ///
    /// Shape: `None` only when `bucket` has ended.
    fn get<'a>(
        &'a self,
        segment: SegmentId,
        part: &'a Part,
        bucket: BoxFuture<'a, bool>,
    ) -> BoxFuture<'a, Option<Near>>;

    /// What [`Near::givers`] gave of the segment is wrong.
    fn accuse(&self, segment: SegmentId, givers: u64);

    /// The bucket has just taken this object, which others may read next. Returns at once.
    fn keep(&self, segment: SegmentId, object: &[Bytes]);

    /// Has two of them take an object instead of the bucket. Whether it is on their disks now.
    fn hand_over<'a>(&'a self, segment: SegmentId, object: &'a [Bytes]) -> BoxFuture<'a, bool>;

    /// Looks for a part of a segment that may be dirty; each `attempt` begins with another holder.
    fn find_dirty<'a>(
        &'a self,
        segment: SegmentId,
        part: &'a Part,
        attempt: u32,
    ) -> BoxFuture<'a, Dirty>;

    /// Applies `action` to a whole segment. Returns whether all of it is cached afterwards, or why
    /// that is unknown.
    #[doc(hidden)]
    fn warm(&self, _segment: SegmentId, _action: Action) -> BoxFuture<'_, Result<bool, String>> {
        Box::pin(async { Err("these caches do not support a warm-up".to_owned()) })
    }
}

impl Shared {
    /// A part of an object, from nearby or from the bucket that has it; `attempt` counts from 0. Bytes that failed verification are
    /// asked for elsewhere.
    pub(super) async fn part(
        &self,
        segment: SegmentId,
        part: Part,
        attempt: u32,
    ) -> Result<(Bytes, Origin), StoreError> {
        let (bytes, origin) = self.nearest_part(segment, part, attempt).await?;
        // A proxy does not say from which bucket it has the object.
        if let Some(second) = self
            .second
            .as_ref()
            .filter(|_| !matches!(origin, Origin::Own))
        {
            second.note_read(segment);
        }
        Ok((bytes, origin))
    }

    async fn nearest_part(
        &self,
        segment: SegmentId,
        part: Part,
        attempt: u32,
    ) -> Result<(Bytes, Origin), StoreError> {
        let nearby = self.nearby.as_ref().filter(|nearby| nearby.is_there());
        if attempt > 0 {
            let first_was_near = nearby.is_some() || self.replica.load().is_some();
            let attempt = attempt - u32::from(first_was_near);
            return self.part_as_stored(segment, part, attempt, None).await;
        }
        let Some(nearby) = nearby else {
            return self.part_of_nearest_bucket(segment, part).await;
        };
        let mut answer = None;
        let bucket = async {
            let found = self.part_of_nearest_bucket(segment, part.clone()).await;
            answer.insert(found).is_ok()
        };
        let near = nearby.get(segment, &part, Box::pin(bucket)).await;
        match (near, answer) {
            (Some(near), _) => Ok((near.bytes, Origin::Near(near.givers))),
            (None, Some(answer)) => answer,
            (None, None) => self.part_of_nearest_bucket(segment, part).await,
        }
    }

    /// A part of an object from the replica if that has it, and otherwise from where it is durable.
    async fn part_of_nearest_bucket(
        &self,
        segment: SegmentId,
        part: Part,
    ) -> Result<(Bytes, Origin), StoreError> {
        let replica = self.replica.load_full();
        self.part_as_stored(segment, part, 0, replica.as_deref())
            .await
    }

    /// A part of an object from where it is durable: a bucket, or the caches that have yet to upload it.
    async fn part_as_stored(
        &self,
        segment: SegmentId,
        part: Part,
        attempt: u32,
        replica: Option<&Replica>,
    ) -> Result<(Bytes, Origin), StoreError> {
        let (begun, mut attempts, mut settled) = (Instant::now(), 0, false);
        loop {
            attempts += 1;
            let answer = self.part_of_buckets(segment, &part, attempt, replica).await;
            let (Err(error), Some(nearby), false) = (&answer, &self.nearby, settled) else {
                return answer;
            };
            // Keys that may not list are refused what is missing.
            let is_missing = matches!(error.kind(), Kind::NotFound | Kind::Denied);
            match nearby.find_dirty(segment, &part, attempt).await {
                Dirty::Found(bytes) => return Ok((bytes, Origin::Near(0))),
                Dirty::Settled if is_missing => settled = true,
                Dirty::Never | Dirty::Settled => return answer,
                Dirty::OutOfReach if begun.elapsed() < self.deadline => {
                    tokio::time::sleep(DIRTY_PAUSE).await
                }
                Dirty::OutOfReach => {
                    return Err(StoreError::Unavailable {
                        operation: "get",
                        key: self.bucket.key(&segment.object_name()),
                        waited: begun.elapsed(),
                        attempts,
                        detail:
                            "the proxies have not uploaded it yet, and none of them returned it"
                                .to_owned(),
                    });
                }
            }
        }
    }

    pub(super) fn accuse(&self, segment: SegmentId, givers: u64) {
        if let Some(nearby) = &self.nearby {
            nearby.accuse(segment, givers);
        }
    }
}
