//! How failures of this node look to gRPC clients: one mapping for all services.

use meta_core::Corruption;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use crate::damage::Damage;
use crate::leadership::Peer;
use crate::{ProposeError, ReadError};

/// Metadata that names the leader, `host:port`.
pub const LEADER: &str = "heliofs-leader";

/// Ask the leader, or anybody when it is not known.
pub fn not_leader(leader: Option<&Peer>) -> Status {
    let Some(leader) = leader else {
        return Status::unavailable("this node knows of no leader; try again or try another node");
    };
    let why = format!("node {} at {} is the leader", leader.id, leader.address);
    let mut status = Status::failed_precondition(why);
    if let Ok(address) = AsciiMetadataValue::try_from(leader.address.as_str()) {
        status.metadata_mut().insert(LEADER, address);
    }
    status
}

/// A proposal without an answer.
pub fn propose(error: ProposeError) -> Status {
    match error {
        ProposeError::NotLeader { leader } => not_leader(leader.as_ref()),
        // Not `unavailable`: that would say that trying again is safe.
        ProposeError::Unknown => Status::cancelled(error.to_string()),
        ProposeError::Fatal(_) => Status::internal(error.to_string()),
        ProposeError::Fenced(why) => Status::unavailable(why),
    }
}

/// A read that can't be made linearizable.
pub fn read(error: ReadError) -> Status {
    match error {
        ReadError::NoLeader { leader } => not_leader(leader.as_ref()),
        ReadError::NoQuorum => Status::unavailable(error.to_string()),
        ReadError::Fatal(_) => Status::internal(error.to_string()),
    }
}

/// Records that can't be read; the node stops.
pub fn corrupt(damage: &Damage, reading: &str, corruption: &Corruption) -> Status {
    damage.report(reading, corruption);
    Status::data_loss(corruption.to_string())
}
