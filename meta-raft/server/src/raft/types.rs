//! What openraft is instantiated with.

use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use heliofs_proto::ids::NodeId;
use heliofs_proto::v1;
use openraft::raft::responder::Responder;
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::snapshot::SnapshotData;
use crate::leadership::Peer;
use crate::replies::Proposed;

/// openraft's types as this server uses them: standard Raft, one leader per term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

// By hand because `declare_raft_types!` can't name a responder of one's own.
impl openraft::RaftTypeConfig for TypeConfig {
    type D = LogData;
    type R = BatchReply;
    type NodeId = u64;
    type Node = RaftPeer;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, RaftPeer>;
    type Payload = openraft::EntryPayload<LogData, Membership>;
    type Entry =
        openraft::Entry<<Self::LeaderId as openraft::vote::RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = openraft::TokioRuntime;
    type Responder<T>
        = OnComplete<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// A log entry.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// Term and index of an entry.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// A vote.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// Voters and learners, with the log id that made them so.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// Voters and learners.
pub type Membership = openraft::Membership<u64, RaftPeer>;
/// What a snapshot contains.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
/// A checkpoint of the state, and what it contains.
pub(super) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// Bytes of an entry's encoded batch; 0: it has none.
pub(crate) fn batch_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        openraft::EntryPayload::Normal(data) => data.bytes().len(),
        openraft::EntryPayload::Blank | openraft::EntryPayload::Membership(_) => 0,
    }
}

/// A member: where it is and which disk its id is bound to.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RaftPeer {
    /// `host:port`.
    pub address: String,
    /// The store its id is bound to.
    pub store: [u8; 16],
}

impl RaftPeer {
    pub(crate) fn new(address: impl Into<String>, store: [u8; 16]) -> Self {
        let address = address.into();
        Self { address, store }
    }

    /// As clients are told of the member `id`.
    pub(crate) fn to_peer(&self, id: u64) -> Peer {
        Peer {
            id: NodeId(id),
            address: self.address.clone(),
        }
    }
}

/// An encoded `LogBatch`. Cheap to clone. The decoded form, which is several times as large, lives as long as the clone that was
/// asked for it: the log keeps entries long after they were applied.
pub struct LogData {
    bytes: Bytes,
    /// Where the batch was made: for the first that asks.
    made: Option<Arc<Mutex<Option<v1::LogBatch>>>>,
    decoded: OnceLock<v1::LogBatch>,
}

impl LogData {
    /// Takes an encoded batch as it came from the network or the log.
    pub fn encoded(bytes: Bytes) -> Self {
        Self {
            bytes,
            made: None,
            decoded: OnceLock::new(),
        }
    }

    /// Encodes a batch, keeping the decoded form for the apply task.
    pub fn new(batch: v1::LogBatch) -> Self {
        Self {
            bytes: batch.encode_to_vec().into(),
            made: Some(Arc::new(Mutex::new(Some(batch)))),
            decoded: OnceLock::new(),
        }
    }

    /// The encoded batch.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The batch, decoded at the first call. Errors: the bytes are no batch.
    pub fn batch(&self) -> Result<&v1::LogBatch, prost::DecodeError> {
        if let Some(batch) = self.decoded.get() {
            return Ok(batch);
        }
        let made = self.made.as_ref().and_then(|made| made.lock().take());
        let batch = match made {
            Some(batch) => batch,
            None => v1::LogBatch::decode(self.bytes.clone())?,
        };
        Ok(self.decoded.get_or_init(|| batch))
    }
}

impl Clone for LogData {
    fn clone(&self) -> Self {
        Self {
            bytes: self.bytes.clone(),
            made: self.made.clone(),
            decoded: OnceLock::new(),
        }
    }
}

impl PartialEq for LogData {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl fmt::Debug for LogData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LogData({} bytes)", self.bytes.len())
    }
}

impl fmt::Display for LogData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

// openraft asks for serde on everything it may print as JSON; our wire and disk forms are protobuf.
impl Serialize for LogData {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.bytes.as_ref().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for LogData {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<u8>::deserialize(deserializer).map(|bytes| Self::encoded(bytes.into()))
    }
}

/// What applying one entry answered, one per item of its batch; empty for entries that are not batches.
#[derive(Debug, Default)]
pub struct BatchReply(pub Vec<Proposed>);

// Replies never leave the process through openraft; see `LogData` for why these exist.
impl Serialize for BatchReply {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.len().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for BatchReply {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        usize::deserialize(deserializer).map(|_| Self::default())
    }
}

/// Called with the outcome of a write, on the task that has it: saves waking a task in between.
pub struct OnComplete<T>(Box<dyn FnOnce(T) + Send>);

impl<T> OnComplete<T> {
    /// Calls `f` with the outcome; `f` is dropped uncalled when openraft stops first.
    pub fn new(f: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Box::new(f))
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for OnComplete<T> {
    fn on_complete(self, outcome: T) {
        (self.0)(outcome);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_decoded_form_goes_with_the_clone_that_was_asked_for_it() {
        let item = v1::LogItem {
            time: 7,
            ..v1::LogItem::default()
        };
        let batch = v1::LogBatch { items: vec![item] };
        let logged = LogData::new(batch.clone());
        let applied = logged.clone();
        assert_eq!(applied.batch(), Ok(&batch));
        drop(applied);
        let made = logged.made.as_ref().unwrap();
        assert!(made.lock().is_none() && logged.decoded.get().is_none());
        assert_eq!(logged.batch(), Ok(&batch), "decoded again");
    }
}
