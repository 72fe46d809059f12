//! Ends the sessions of clients, which releases their locks, delegations and open files.
//!
//! A client that is still running continues with a new session, as it does after a partition.

use futures::future::join_all;
use heliofs_proto::ids::SessionId;
use heliofs_proto::v1::SessionStatus;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};
use serde::Serialize;

use crate::cluster::nodes;
use crate::cluster::status::Mount;

/// Selects clients of a volume.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Selector {
    /// The client with this session.
    Session(SessionId),
    /// All clients that have reported this host name to the current leader.
    Host(String),
}

impl Selector {
    fn matches(&self, client: &SessionStatus) -> bool {
        match self {
            Self::Session(session) => client.session == session.0,
            // An unset shell variable must not select every client whose host is unknown.
            Self::Host(host) => !host.is_empty() && client.host == *host,
        }
    }

    fn not_found(&self, volume: &str) -> Error {
        let error = match self {
            Self::Session(SessionId(session)) => {
                Error::new(format!("volume `{volume}` has no session {session:016x}"))
                    .hint("it may have ended already; `heliofs status META-URL` lists the sessions")
            }
            Self::Host(host) => {
                Error::new(format!("volume `{volume}` has no client on host `{host}`")).hint(
                    "a new leader knows only the hosts that have reconnected; `heliofs status \
                     META-URL` lists all sessions",
                )
            }
        };
        error.with_kind(ErrorKind::NotFound)
    }
}

/// The sessions that an eviction will end. Sessions that begin later are not affected.
#[must_use = "a plan does nothing until it is executed"]
pub struct Plan<'a> {
    target: &'a Target,
    sessions: Vec<SessionId>,
    clients: Vec<Mount>,
}

/// The result of [`Plan::execute`].
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Evicted {
    /// The clients as they were before the eviction.
    pub evicted: Vec<Mount>,
}

/// Finds the clients that match any of the `selectors`, and changes nothing.
///
/// # Errors
///
/// A selector matches no client, or the cluster has no leader.
pub async fn plan<'a>(target: &'a Target, selectors: &[Selector]) -> Result<Plan<'a>> {
    // This also waits for the end of an election.
    let volume = target.cluster.get_volume(&target.volume).await?;
    let answers = nodes::ask_all(&target.cluster).await?;
    let leader = nodes::leader(&answers).ok_or_else(|| {
        Error::new("the leader did not list its clients")
            .with_kind(ErrorKind::Unavailable)
            .hint("check `heliofs raft status META-URL`, and try again")
    })?;
    let all = || leader.sessions.iter().filter(|it| it.volume == volume.id);
    for selector in selectors {
        if !all().any(|client| selector.matches(client)) {
            return Err(selector.not_found(&volume.name));
        }
    }
    let volumes = std::slice::from_ref(&volume);
    let (sessions, clients) = all()
        .filter(|client| selectors.iter().any(|it| it.matches(client)))
        .map(|client| (SessionId(client.session), Mount::new(client, volumes)))
        .unzip();
    Ok(Plan {
        target,
        sessions,
        clients,
    })
}

impl Plan<'_> {
    /// The clients that will be evicted.
    pub fn clients(&self) -> &[Mount] {
        &self.clients
    }

    /// Evicts the clients, and returns when their sessions have ended. They lose the changes that
    /// they have not flushed if those were made under a lock, or conflict with later changes.
    ///
    /// # Errors
    ///
    /// The token is not an admin's, the volume is a mirror, or the nodes are of an earlier release.
    /// If the cluster becomes unreachable, some of the clients may have been evicted.
    pub async fn execute(self) -> Result<Evicted> {
        let target = self.target;
        // Each call may have to wait for a lease.
        let mut calls = Vec::new();
        for session in self.sessions {
            calls.push(target.cluster.evict(&target.volume, session));
        }
        for outcome in join_all(calls).await {
            outcome?;
        }
        Ok(Evicted {
            evicted: self.clients,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_matches_exactly_and_an_empty_one_matches_nobody() {
        let matches = |wanted: &str, host: &str| {
            Selector::Host(wanted.to_owned()).matches(&SessionStatus {
                host: host.to_owned(),
                ..Default::default()
            })
        };
        assert!(matches("gpu-1", "gpu-1"));
        assert!(!matches("gpu-1", "gpu-17"));
        assert!(!matches("", ""));
    }
}
