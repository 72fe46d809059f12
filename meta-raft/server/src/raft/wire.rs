//! openraft's types to and from protobuf: one form for the log, the network and the state.

use std::collections::{BTreeMap, BTreeSet};

use heliofs_proto::v1::{self, append_response::Outcome, raft_entry::Payload};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};

use super::types::{
    Entry, LogData, LogId, Membership, RaftPeer, StoredMembership, TypeConfig, Vote,
};

/// A message that no peer of this version sends.
#[derive(Debug, thiserror::Error)]
pub enum BadMessage {
    /// A field that must be there is not.
    #[error("the message lacks {0}")]
    Missing(&'static str),
    /// A value is not one of those that exist.
    #[error("the message has an invalid {0}")]
    Bad(&'static str),
    /// A membership that openraft refuses.
    #[error("the membership is not valid: {0}")]
    Membership(String),
    /// Not protobuf.
    #[error("the message cannot be decoded: {0}")]
    Decode(#[from] prost::DecodeError),
}

/// Standard Raft: an entry's term says who led it, so `node` stays 0.
pub fn log_id_to_wire(log_id: LogId) -> v1::RaftLogId {
    v1::RaftLogId {
        term: log_id.leader_id.term,
        node: 0,
        index: log_id.index,
    }
}

/// See [`log_id_to_wire`].
pub fn log_id_from_wire(log_id: v1::RaftLogId) -> LogId {
    LogId {
        leader_id: log_id.term.into(),
        index: log_id.index,
    }
}

/// A vote for the network or the log.
pub fn vote_to_wire(vote: &Vote) -> v1::RaftVote {
    v1::RaftVote {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

/// See [`vote_to_wire`].
pub fn vote_from_wire(vote: Option<v1::RaftVote>) -> Result<Vote, BadMessage> {
    let vote = vote.ok_or(BadMessage::Missing("the vote"))?;
    Ok(if vote.committed {
        Vote::new_committed(vote.term, vote.node)
    } else {
        Vote::new(vote.term, vote.node)
    })
}

/// Voters (two sets while they change) and all nodes.
pub fn membership_to_wire(membership: &Membership) -> v1::RaftMembership {
    v1::RaftMembership {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|voters| v1::VoterSet {
                voters: voters.iter().copied().collect(),
            })
            .collect(),
        nodes: membership
            .nodes()
            .map(|(id, peer)| v1::RaftNode {
                id: *id,
                address: peer.address.clone(),
                store_uuid: peer.store.to_vec().into(),
            })
            .collect(),
    }
}

/// See [`membership_to_wire`].
pub fn membership_from_wire(membership: v1::RaftMembership) -> Result<Membership, BadMessage> {
    let configs: Vec<BTreeSet<u64>> = membership
        .configs
        .into_iter()
        .map(|set| set.voters.into_iter().collect())
        .collect();
    let mut nodes = BTreeMap::new();
    for node in membership.nodes {
        let store = store_from_wire(&node.store_uuid)?;
        nodes.insert(node.id, RaftPeer::new(node.address, store));
    }
    if configs.is_empty() && nodes.is_empty() {
        // What a node that never heard of a cluster has.
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(|error| BadMessage::Membership(error.to_string()))
}

/// 16 bytes.
pub fn store_from_wire(bytes: &[u8]) -> Result<[u8; 16], BadMessage> {
    bytes.try_into().map_err(|_| BadMessage::Bad("store uuid"))
}

/// A membership and the entry that brought it, for the state store and snapshots.
pub fn stored_membership_from_wire(
    log_id: Option<v1::RaftLogId>,
    membership: Option<v1::RaftMembership>,
) -> Result<StoredMembership, BadMessage> {
    Ok(StoredMembership::new(
        log_id.map(log_id_from_wire),
        membership_from_wire(membership.unwrap_or_default())?,
    ))
}

/// An entry for the network or the log; its bytes are shared, not copied.
pub fn entry_to_wire(entry: &Entry) -> v1::RaftEntry {
    v1::RaftEntry {
        log_id: Some(log_id_to_wire(entry.log_id)),
        payload: Some(match &entry.payload {
            EntryPayload::Blank => Payload::Blank(true),
            EntryPayload::Normal(data) => Payload::Normal(data.bytes().clone()),
            EntryPayload::Membership(membership) => {
                Payload::Membership(membership_to_wire(membership))
            }
        }),
    }
}

/// See [`entry_to_wire`].
pub fn entry_from_wire(entry: v1::RaftEntry) -> Result<Entry, BadMessage> {
    let log_id = entry.log_id.ok_or(BadMessage::Missing("the log id"))?;
    let payload = match entry.payload.ok_or(BadMessage::Missing("the payload"))? {
        Payload::Blank(_) => EntryPayload::Blank,
        Payload::Normal(bytes) => EntryPayload::Normal(LogData::encoded(bytes)),
        Payload::Membership(membership) => {
            EntryPayload::Membership(membership_from_wire(membership)?)
        }
    };
    Ok(Entry {
        log_id: log_id_from_wire(log_id),
        payload,
    })
}

/// The answer to one append.
pub fn append_response_to_wire(result: &AppendResult<TypeConfig>) -> v1::AppendResponse {
    let (outcome, matching, vote) = match result {
        // openraft's streamed answers say how far the log matches, which is what SUCCESS carries here.
        Ok(matching) => (Outcome::Success, *matching, None),
        Err(AppendError::Conflict { log_id: at, .. }) => (Outcome::Conflict, Some(*at), None),
        Err(AppendError::HigherVote(vote)) => (Outcome::HigherVote, None, Some(vote)),
    };
    v1::AppendResponse {
        outcome: outcome.into(),
        matching: matching.map(log_id_to_wire),
        vote: vote.map(vote_to_wire),
    }
}

/// See [`append_response_to_wire`].
pub fn append_response_from_wire(
    response: v1::AppendResponse,
) -> Result<AppendResult<TypeConfig>, BadMessage> {
    let matching = response.matching.map(log_id_from_wire);
    Ok(match response.outcome() {
        Outcome::Success | Outcome::Partial => Ok(matching),
        Outcome::Conflict => {
            let at = matching.ok_or(BadMessage::Missing("the conflicting log id"))?;
            Err(AppendError::Conflict {
                log_id: at,
                hint: None,
            })
        }
        Outcome::HigherVote => Err(AppendError::HigherVote(vote_from_wire(response.vote)?)),
        Outcome::Unspecified => return Err(BadMessage::Bad("outcome")),
    })
}

/// Which of the two questions a vote request asks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoteKind {
    /// Would you vote for me? Changes nothing.
    PreVote,
    /// Vote for me.
    Vote,
}

/// Bits of the single byte in `VoteRequest.extra`.
const PRE_VOTE: u8 = 1;
const LEADERSHIP_TRANSFER: u8 = 2;

/// A vote request; `extra` is one byte of flags.
pub fn vote_request_to_wire(request: &VoteRequest<TypeConfig>, kind: VoteKind) -> v1::VoteRequest {
    let mut flags = 0;
    if kind == VoteKind::PreVote {
        flags |= PRE_VOTE;
    }
    // Releases up to 0.4.0 know only this flag.
    if request.leadership_transfer_from.is_some() {
        flags |= LEADERSHIP_TRANSFER;
    }
    v1::VoteRequest {
        vote: Some(vote_to_wire(&request.vote)),
        last_log_id: request.last_log_id.map(log_id_to_wire),
        extra: vec![flags].into(),
        transfer_from: request.leadership_transfer_from.as_ref().map(vote_to_wire),
    }
}

/// See [`vote_request_to_wire`].
pub fn vote_request_from_wire(
    request: v1::VoteRequest,
) -> Result<(VoteRequest<TypeConfig>, VoteKind), BadMessage> {
    let [flags] = request.extra[..] else {
        return Err(BadMessage::Bad("vote request's flags"));
    };
    let kind = if flags & PRE_VOTE == 0 {
        VoteKind::Vote
    } else {
        VoteKind::PreVote
    };
    let mut vote = VoteRequest::new(
        vote_from_wire(request.vote)?,
        request.last_log_id.map(log_id_from_wire),
    );
    let from = request.transfer_from.map(|it| vote_from_wire(Some(it)));
    vote.leadership_transfer_from = from.transpose()?;
    Ok((vote, kind))
}

/// Whether a node of 0.4.0 or earlier stands because its leader has asked it to. It does not say
/// which leader, so it is taken to be the one of the term before.
pub(super) fn is_unnamed_transfer(request: &v1::VoteRequest) -> bool {
    let flags = request.extra.first().copied().unwrap_or_default();
    flags & LEADERSHIP_TRANSFER != 0 && request.transfer_from.is_none()
}

/// The answer to a vote request.
pub fn vote_response_to_wire(response: &VoteResponse<TypeConfig>) -> v1::VoteResponse {
    v1::VoteResponse {
        vote: Some(vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.map(log_id_to_wire),
        extra: bytes::Bytes::new(),
    }
}

/// See [`vote_response_to_wire`].
pub fn vote_response_from_wire(
    response: v1::VoteResponse,
) -> Result<VoteResponse<TypeConfig>, BadMessage> {
    Ok(VoteResponse::new(
        vote_from_wire(response.vote)?,
        response.last_log_id.map(log_id_from_wire),
        response.granted,
    ))
}

/// See `append_stream`.
pub fn append_request_from_wire(
    request: v1::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, BadMessage> {
    Ok(AppendEntriesRequest {
        vote: vote_from_wire(request.vote)?,
        prev_log_id: request.prev_log_id.map(log_id_from_wire),
        entries: request
            .entries
            .into_iter()
            .map(entry_from_wire)
            .collect::<Result<_, _>>()?,
        leader_commit: request.leader_commit.map(log_id_from_wire),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_names_its_leader_unless_an_earlier_release_has_sent_it() {
        let mut request = VoteRequest::new(Vote::new(3, 2), None);
        assert!(!is_unnamed_transfer(&vote_request_to_wire(
            &request,
            VoteKind::Vote
        )));
        request.leadership_transfer_from = Some(Vote::new_committed(2, 1));
        let mut sent = vote_request_to_wire(&request, VoteKind::Vote);
        assert!(!is_unnamed_transfer(&sent));
        assert_eq!(vote_request_from_wire(sent.clone()).unwrap().0, request);
        sent.transfer_from = None;
        assert!(is_unnamed_transfer(&sent));
    }
}
