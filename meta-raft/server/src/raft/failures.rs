//! What a person reads when openraft fails. Its own words name its types and log ids, and nothing to do.

use std::error::Error;

use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};

use super::admin::{AdminError, refused, unavailable};
use super::types::TypeConfig;
use crate::proposer::forwarded;

/// openraft writes the type of a store's error before its text, and behind that the cause once more.
const CAUSE: &str = "; source: ";

/// Why the node has stopped.
pub fn why_stopped(fatal: &Fatal<TypeConfig>) -> String {
    match fatal {
        Fatal::StorageError(error) => {
            let said = error
                .source()
                .map_or_else(|| error.to_string(), |it| it.to_string());
            let kind = format!("{}: ", std::any::type_name::<std::io::Error>());
            let said = said.strip_prefix(&kind).unwrap_or(&said);
            said.split(CAUSE).next().unwrap_or(said).to_owned()
        }
        Fatal::Panicked => "an internal error; see the node's log".to_owned(),
        Fatal::Stopped => "shutdown was requested".to_owned(),
    }
}

/// Why a change of the members was not begun.
pub(super) enum NoChange {
    /// An earlier one is not finished, or the leader is so new that it can't begin one.
    Busy,
    /// For good.
    Failed(AdminError),
}

/// Of a change of the members.
pub(super) fn no_change(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> NoChange {
    NoChange::Failed(match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => AdminError::NotLeader {
            leader: forwarded(forward),
        },
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => match error {
            ChangeMembershipError::InProgress(_)
            | ChangeMembershipError::UncommittedLeaderLog(_) => return NoChange::Busy,
            ChangeMembershipError::EmptyMembership(_) => {
                refused("it is the last voter, and a cluster needs at least one")
            }
            ChangeMembershipError::LearnerNotFound(_)
            | ChangeMembershipError::UnsupportedMembershipTransition(_)
            | ChangeMembershipError::NodeMetadataChanged(_) => changed_meanwhile(),
            // The others concern roles and quorums that no cluster of ours has.
            other => refused(other.to_string()),
        },
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => changed_meanwhile(),
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            unavailable("another node became the leader in the meantime")
        }
        RaftError::Fatal(fatal) => stopped(fatal),
    })
}

fn changed_meanwhile() -> AdminError {
    let why = "the cluster's membership was changed concurrently: see `heliofs raft status`, then try \
         again";
    refused(why)
}

/// The node that was asked has stopped.
pub(super) fn stopped(fatal: Fatal<TypeConfig>) -> AdminError {
    unavailable(format!("the node has stopped: {}", why_stopped(&fatal)))
}

#[cfg(test)]
mod tests {
    use openraft::StorageError;
    use openraft::errors::ErrorSource;

    use super::*;

    #[test]
    fn a_node_that_stopped_says_why_in_the_words_of_its_stores() {
        let why = "log entry 9 has level 3, but this build supports up to 2: upgrade this node";
        let error = std::io::Error::other(why);
        let source = openraft::impls::BoxedErrorSource::from_error(&error);
        let fatal = Fatal::StorageError(StorageError::write_logs(source));
        assert!(fatal.to_string().contains("Logs"), "{fatal}");
        assert_eq!(why_stopped(&fatal), why);
    }
}
