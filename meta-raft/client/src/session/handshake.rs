//! Opens a session's stream at one node: the hello, and the welcome or the rejection.

use std::sync::Arc;

use futures::TryStreamExt;
use heliofs_proto::v1;
use tokio::sync::oneshot;
use tonic::{Code, Status};

use super::outgoing::Outgoing;
use super::shared::Shared;
use crate::cluster::{Answer, Cluster, REFUSED_KEY};
use crate::dial::race;
use crate::error::{AttachError, ClusterError};
use crate::wire::Received;

/// An accepted stream.
pub(super) struct Attached {
    pub(super) peer: String,
    pub(super) line: u64,
    /// Starts the outgoing half. Dropping it unused closes the stream.
    pub(super) accept: Option<oneshot::Sender<()>>,
    pub(super) hello_opens: Vec<u64>,
    pub(super) welcome: v1::Welcome,
    pub(super) frames: Received,
}

/// Opens the first stream of a session, in the region that was chosen.
pub(super) async fn attach_first(shared: &Arc<Shared>) -> Result<Attached, AttachError> {
    let region = shared.region();
    let attempt = |peer| attach(shared.clone(), peer);
    let attached = race(&region.cluster, None, false, attempt, |_| {}).await;
    attached.map_err(|error| match error {
        ClusterError::NotFound(detail) => AttachError::NoVolume {
            volume: region.volume.clone(),
            detail,
        },
        error => AttachError::Cluster(error),
    })
}

/// One attempt at one peer: connects, says hello, and waits for the welcome.
pub(super) async fn attach(shared: Arc<Shared>, peer: String) -> Result<Attached, Answer> {
    let cluster = shared.region().cluster.clone();
    if !shared.options.short_lived {
        cluster.wait_for_slow_nodes();
    }
    // A repeated hello would lose its place in a busy leader's queue, and could leave an unused
    // session behind. HTTP/2 pings end the attempt if the node is dead, but a wire has none.
    let mut timeout = cluster.options().attempt_timeout;
    if cluster.wire().is_none() {
        timeout = timeout.max(cluster.options().deadline);
    }
    match tokio::time::timeout(timeout, greet(shared, peer)).await {
        Ok(outcome) => outcome,
        Err(_) => Err(Answer::Broken("it did not respond in time".to_owned())),
    }
}

async fn greet(shared: Arc<Shared>, peer: String) -> Result<Attached, Answer> {
    let region = shared.region();
    let connection = region.cluster.connect_session(&peer).await?;
    let line = shared.skip_attempts(1);
    let (hello, wrote) = {
        let state = shared.state.lock();
        let mut hello = state.hello(&shared.options, region.volume.clone(), line);
        hello.follows_promotion = shared.regions.may_move();
        (hello, !state.welcome.mirror)
    };
    let resumes = hello.session != 0;
    let hello_opens = hello.opens.clone();
    let (accept, accepted) = oneshot::channel();
    let outgoing = Outgoing::new(shared.clone(), line, accepted, hello);
    let refused = |status: Status| refusal(&shared, &region.cluster, (&peer, resumes), &status);
    let mut frames = connection(outgoing);
    let first = frames.try_next().await.map_err(refused)?;
    let first = first.ok_or_else(|| {
        Answer::Broken("it closed the stream before the handshake completed".to_owned())
    })?;
    if first.session_ended {
        let ended = "the session ended before its handshake completed".to_owned();
        // A new session has nothing to lose, so another one can take its place.
        return Err(match resumes {
            true => Answer::Refused(ClusterError::NotFound(ended)),
            false => Answer::Elsewhere(None, ended),
        });
    }
    if let Some(leader) = first.moved {
        let hint = Some(leader).filter(|leader| !leader.is_empty());
        return Err(Answer::Elsewhere(hint, "it is not the leader".to_owned()));
    }
    let Some(welcome) = first.welcome else {
        let detail =
            format!("{peer} did not complete the session handshake: is it a heliofs node?");
        return Err(Answer::Refused(ClusterError::Invalid(detail)));
    };
    if resumes && wrote && welcome.mirror && shared.regions.has_several() {
        // What waits for an answer gets it from the successor, or here again if the hand-over is undone. Here it would be refused
        // now, whether it took effect or not.
        return Err(Answer::Elsewhere(
            None,
            "the volume was handed over".to_owned(),
        ));
    }
    Ok(Attached {
        peer,
        line,
        accept: Some(accept),
        hello_opens,
        welcome,
        frames,
    })
}

/// What a refused attach means. A session that exists doesn't die of a refusal that may pass (a node with another token or
/// build in the middle of an upgrade): only of the leader's word that it, or its volume, is no more.
fn refusal(
    shared: &Shared,
    cluster: &Cluster,
    (peer, resumes): (&str, bool),
    status: &Status,
) -> Answer {
    match cluster.judge(peer, status) {
        Answer::Refused(error) if resumes => match status.code() {
            Code::NotFound | Code::Aborted => {
                Answer::Refused(ClusterError::NotFound(status.message().to_owned()))
            }
            _ if status.metadata().contains_key(REFUSED_KEY) => {
                shared.refuse(status.message());
                Answer::Elsewhere(None, error.to_string())
            }
            _ => {
                tracing::warn!(peer, %error, "session: a node rejected the attempt to resume; retrying");
                Answer::Elsewhere(None, error.to_string())
            }
        },
        answer => answer,
    }
}
