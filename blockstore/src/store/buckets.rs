//! Reads from the ordered list of a volume's buckets.
//!
//! A segment's name means the same bytes in every region, so any bucket that has the object will
//! do. A read asks the next bucket when one fails or is late, and asks those last that are not up.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use heliofs_proto::ids::SegmentId;

use super::SegmentStore;
use super::fetch::Shared;
use super::nearby::{Origin, Part};
use super::second::CopyNews;
use crate::object::state::{BucketState, PATIENCE, Role};
use crate::{Bucket, Kind, StoreError};

/// The bucket of `--read-from`. None of its faults is reported as a loss.
#[derive(Debug)]
pub(super) struct Replica {
    bucket: Bucket,
    state: Arc<BucketState>,
}

impl SegmentStore {
    /// Makes reads try `replica` before the store's buckets. The caller must have checked its
    /// marker, because the pages of another volume with the same ID would pass verification.
    #[doc(hidden)]
    pub fn read_from(&self, replica: Option<Bucket>) {
        let replica = replica.map(|bucket| Replica {
            state: BucketState::new(Role::Nearby, &bucket),
            bucket,
        });
        self.shared.replica.store(replica.map(Arc::new));
    }

    /// The states of the store's buckets, in the order in which reads prefer them.
    #[doc(hidden)]
    pub fn bucket_states(&self) -> Vec<Arc<BucketState>> {
        let replica = self.shared.replica.load_full();
        let all = self.shared.buckets(replica.as_deref());
        all.into_iter().map(|it| Arc::clone(it.state)).collect()
    }
}

#[derive(Clone, Copy)]
struct Listed<'a> {
    bucket: &'a Bucket,
    state: &'a Arc<BucketState>,
}

impl Shared {
    fn buckets<'a>(&'a self, replica: Option<&'a Replica>) -> Vec<Listed<'a>> {
        let all = [
            replica.map(|it| (&it.bucket, &it.state)),
            Some((&self.bucket, &self.bucket_state)),
            self.second.as_ref().map(|it| (it.bucket(), &it.state)),
        ];
        let listed = all.into_iter().flatten();
        listed
            .map(|(bucket, state)| Listed { bucket, state })
            .collect()
    }

    /// A part of an object, from a bucket that has it. `attempt` counts from 0, and every other one
    /// begins with the other region's bucket, because the bytes have failed verification.
    pub(super) async fn part_of_buckets(
        &self,
        segment: SegmentId,
        part: &Part,
        attempt: u32,
        replica: Option<&Replica>,
    ) -> Result<(Bytes, Origin), StoreError> {
        if replica.is_none() && self.second.is_none() {
            return Ok((
                part.get(&self.bucket, &segment.object_name()).await?,
                Origin::Own,
            ));
        }
        let began = Instant::now();
        let is_elsewhere = self
            .second
            .as_ref()
            .is_some_and(|it| it.is_elsewhere(segment));
        // Only the other buckets can say that an object is gone, so nothing waits for the replica.
        let replica = replica.filter(|it| it.state.is_up() || !self.bucket_state.is_up());
        let mut order = self.buckets(replica);
        if self.second.is_some() && is_elsewhere != (attempt % 2 == 1) {
            order[usize::from(replica.is_some())..].reverse();
        }
        order.sort_by_cached_key(|it| !it.state.is_up());
        let (found, mut failures) = self.ask_in_order(&order, segment, part).await;
        let mut failure = |role| {
            let index = failures.iter().position(|it| it.0 == role)?;
            Some(failures.swap_remove(index).1)
        };
        let (own, source) = (failure(Role::Own), failure(Role::Source));
        let own_lacks_it = own.as_ref().is_some_and(|it| it.kind() == Kind::NotFound);
        let Some((role, bytes)) = found else {
            // If the own bucket was believed to hold it, it is gone, and the reader asks where the
            // data is now.
            let error = source.filter(|_| own_lacks_it && is_elsewhere).or(own);
            return Err(error.expect("every list has the own bucket, and all have failed"));
        };
        match (&self.second, role) {
            (Some(second), Role::Own) if is_elsewhere => second.note_here(segment),
            (Some(second), Role::Source) if own_lacks_it && !is_elsewhere => {
                second.tell(CopyNews::Lost {
                    segment,
                    replace: false,
                    asked: began,
                });
            }
            _ => {}
        }
        let origin = match role {
            Role::Nearby => Origin::Replica,
            Role::Own => Origin::Own,
            Role::Source => Origin::Second,
        };
        Ok((bytes, origin))
    }

    /// The first success, and the failures before it.
    async fn ask_in_order(
        &self,
        order: &[Listed<'_>],
        segment: SegmentId,
        part: &Part,
    ) -> (Option<(Role, Bytes)>, Vec<(Role, StoreError)>) {
        let patience = PATIENCE + Duration::from_secs(part.length() >> 20);
        let (mut running, mut asked, mut failures) =
            (FuturesUnordered::new(), Vec::new(), Vec::new());
        let found = loop {
            if let Some(next) = order.get(asked.len()) {
                asked.push((next.state, next.state.responses()));
                running.push(self.ask(*next, segment, part));
            }
            let ended = if asked.len() < order.len() {
                let Ok(ended) = tokio::time::timeout(patience, running.next()).await else {
                    continue;
                };
                ended
            } else {
                running.next().await
            };
            match ended {
                Some((role, Ok(bytes))) => break Some((role, bytes)),
                Some((role, Err(error))) => failures.push((role, error)),
                None => break None,
            }
        };
        let winner = found.as_ref().map(|it| it.0);
        for (state, responses) in asked.iter().take_while(|it| Some(it.0.role()) != winner) {
            if state.responses() == *responses {
                state.note_silence();
            }
        }
        (found, failures)
    }

    async fn ask(
        &self,
        Listed { bucket, state }: Listed<'_>,
        segment: SegmentId,
        part: &Part,
    ) -> (Role, Result<Bytes, StoreError>) {
        let found = match self
            .second
            .as_ref()
            .filter(|_| state.role() == Role::Source)
        {
            Some(second) => second.get(segment, part, self.bucket_state.is_up()).await,
            None => part.get(bucket, &segment.object_name()).await,
        };
        state.note(found.as_ref().err());
        (state.role(), found)
    }
}
