//! Brings one object from the source bucket into the replica bucket.

use std::sync::Arc;
use std::time::Duration;

use blockstore::object::marker::{MOVE_BYTES, MOVE_NAME};
use blockstore::object::state::{BucketState, Role};
use blockstore::{Kind, StoreError};
use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1;
use object_store::PutPayload;

use super::Buckets;
use crate::repack::repack;

/// An object that the source bucket does not have is asked for this often before that counts.
const ABSENT_MAX: u32 = 3;
const ABSENT_PAUSE: Duration = Duration::from_millis(500);

/// The states of both [`Buckets`].
#[derive(Clone)]
pub(super) struct States {
    pub(super) own: Arc<BucketState>,
    source: Arc<BucketState>,
}

impl States {
    pub(super) fn of(buckets: &Buckets) -> Self {
        Self {
            own: BucketState::new(Role::Own, &buckets.own),
            source: BucketState::new(Role::Source, &buckets.second),
        }
    }

    pub(super) fn adopt(&mut self, shared: Vec<Arc<BucketState>>) {
        for state in shared {
            match state.role() {
                Role::Own => self.own = state,
                Role::Source => self.source = state,
                Role::Nearby => {}
            }
        }
    }
}

/// Where a stored object came from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Whence {
    /// It was there.
    Found,
    /// It was pulled, here or by a read.
    Pulled,
    /// It was built from others that were there.
    Repacked,
}

/// How a task ended.
pub(super) enum Ended {
    Stored(Whence),
    /// Why the source bucket will never provide it.
    Bad(String),
    /// Why it cannot provide it yet.
    Postponed(String),
    /// The source bucket denies access, perhaps only to this object.
    Denied(StoreError),
}

/// A request has failed, and the task is left for later.
pub(super) struct Failure {
    /// See [`BucketState::name`].
    pub(super) bucket: String,
    pub(super) error: StoreError,
}

fn failure(state: &Arc<BucketState>, error: StoreError) -> Failure {
    state.note(Some(&error));
    let bucket = state.name();
    Failure { bucket, error }
}

pub(crate) fn is_whole(task: &v1::CopyTask, object: &Bytes) -> bool {
    object.len() as u64 == task.length && crc32fast::hash(object) == task.checksum
}

pub(super) struct Transfer<'a> {
    buckets: &'a Buckets,
    states: &'a States,
    task: &'a v1::CopyTask,
    name: String,
    /// The bytes that came from the source bucket.
    pub(super) pulled: u64,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(buckets: &'a Buckets, states: &'a States, task: &'a v1::CopyTask) -> Self {
        Self {
            buckets,
            states,
            task,
            name: SegmentId(task.segment).object_name(),
            pulled: 0,
        }
    }

    /// `brought` is the object, if a read has fetched it already.
    pub(super) async fn run(&mut self, brought: Option<Bytes>) -> Result<Ended, Failure> {
        let (task, own, states) = (self.task, &self.buckets.own, self.states);
        let at_own = |error| failure(&states.own, error);
        let mut replace = task.replace;
        if task.look {
            match own.get_about(&self.name, task.length).await {
                Ok(there) if is_whole(task, &there) => return Ok(Ended::Stored(Whence::Found)),
                Ok(_) => replace = true,
                Err(error) if error.kind() == Kind::NotFound => {}
                Err(error) => return Err(at_own(error)),
            }
        }
        let found = match brought.filter(|object| is_whole(task, object)) {
            Some(object) => Ok((object, Whence::Pulled)),
            None => self
                .fetch()
                .await
                .map_err(|error| failure(&states.source, error))?,
        };
        let (object, whence) = match found {
            Ok(found) => found,
            Err(ended) => return Ok(ended),
        };
        if !replace {
            let payload = PutPayload::from_bytes(object.clone());
            match own.put_new(&self.name, payload, task.checksum).await {
                Ok(()) => return Ok(Ended::Stored(whence)),
                // Half of an object, or rot: the metadata says what it must be.
                Err(error) if error.kind() == Kind::AlreadyExists => {}
                Err(error) => return Err(at_own(error)),
            }
        }
        own.put(&self.name, object).await.map_err(at_own)?;
        Ok(Ended::Stored(whence))
    }

    /// The whole object, verified, or how the task ends without it.
    async fn fetch(&mut self) -> Result<Result<(Bytes, Whence), Ended>, StoreError> {
        if let Some(problem) = self.states.source.problem() {
            return Ok(Err(Ended::Postponed(problem)));
        }
        if let Some(object) = repack(self.buckets, self.task, &mut self.pulled).await? {
            return Ok(Ok((object, Whence::Repacked)));
        }
        Ok(self.pull().await?.map(|object| (object, Whence::Pulled)))
    }

    async fn pull(&mut self) -> Result<Result<Bytes, Ended>, StoreError> {
        let (task, source) = (self.task, &self.buckets.second);
        let (mut reason, mut is_damaged_anew) = (String::new(), false);
        for attempt in 0..ABSENT_MAX {
            if attempt > 0 {
                tokio::time::sleep(ABSENT_PAUSE).await;
            }
            is_damaged_anew = false;
            let found = source.get_about(&self.name, task.length).await;
            self.states.source.note(found.as_ref().err());
            match found {
                Ok(object) => {
                    self.pulled += object.len() as u64;
                    if is_whole(task, &object) {
                        return Ok(Ok(object));
                    }
                    let damage = format!(
                        "the source's object has {} bytes with checksum {:08x}, expected {} with \
                         {:08x}",
                        object.len(),
                        crc32fast::hash(&object),
                        task.length,
                        task.checksum
                    );
                    is_damaged_anew = damage != reason;
                    reason = damage;
                }
                Err(error) if error.kind() == Kind::NotFound => {
                    "it is missing from the source bucket".clone_into(&mut reason);
                }
                // No region can read it until an operator has restored it.
                Err(error) if error.is_archived() => {
                    reason = format!("cannot read it from the source bucket: {error}");
                }
                // The object may be intact, so the complete position must not pass it.
                Err(error) if error.kind() == Kind::Denied => return Ok(Err(Ended::Denied(error))),
                Err(error) => return Err(error),
            }
            if task.may_be_absent {
                let why =
                    format!("the source region has not copied an object itself yet: {reason}");
                return Ok(Err(Ended::Postponed(why)));
            }
        }
        // An object that has rotted is the same each time: this one is damaged on its way.
        if is_damaged_anew {
            return Err(StoreError::Retry {
                operation: "get",
                key: self.name.clone(),
                detail: reason,
            });
        }
        // Of another bucket, or of one that was emptied, or that gives nothing, nothing can be said.
        source.check_marker(&self.buckets.second_uuid).await?;
        for shard in source.shards() {
            if shard.get_optional(MOVE_NAME, MOVE_BYTES).await?.is_some() {
                let why =
                    format!("the source is still moving its objects to that bucket: {reason}");
                return Ok(Err(Ended::Postponed(why)));
            }
        }
        Ok(Err(Ended::Bad(reason)))
    }
}
