//! What the items of the log answer.

use heliofs_proto::ids::{ClusterId, Position, VolumeId};
use heliofs_proto::v1;

/// What an applied item answered.
#[derive(Clone, Debug, PartialEq)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all are replies; a box each would cost more than the few others waste"
)]
pub enum Proposed {
    /// A command's reply; a refusal is a reply too.
    Reply(v1::Reply),
    /// A beat's or a local command's outcome.
    Local(LocalReply),
}

/// What a local command or a beat answered.
#[derive(Clone, Debug, PartialEq)]
pub enum LocalReply {
    /// Done; nothing to tell.
    Done,
    /// The volume was created.
    VolumeCreated(VolumeId),
    /// The name is taken.
    VolumeExists(VolumeId),
    /// No volume has this id.
    NoSuchVolume,
    /// The cluster has this id, from this command or from an earlier one.
    Cluster(ClusterId),
    /// A deletion queue lost this many entries.
    DeletionsDone(u64),
    /// A mirror's volume is at this position.
    Replayed(Position),
    /// The number of the load that begins.
    Load(u64),
    /// A slot as it is now; `true`: it was made by this command.
    Slot(Box<v1::MirrorSlot>, bool),
    /// No slot has this name.
    NoSuchSlot,
    /// What an operator has made, as it is stored.
    Object(Box<v1::AdminObject>),
    /// The name is taken.
    ObjectExists,
    /// There is no object of this kind and name.
    NoSuchObject,
    /// The command makes no sense; says why.
    Invalid(String),
}
