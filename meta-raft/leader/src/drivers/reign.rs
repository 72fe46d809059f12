//! From the begin of a term to its end: soft state and drivers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{expiry, survey, work};
use crate::Leader;
use crate::leadership::Leadership;

/// Between two tries to read what the new leader must know.
const RETRY: Duration = Duration::from_millis(50);

impl Leader {
    /// Follows the leadership until `stop`.
    pub async fn reign(self: Arc<Self>, stop: CancellationToken) {
        let mut leadership = self.leadership.clone();
        loop {
            let now = leadership.borrow_and_update().clone();
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                changed = leadership.changed() => if changed.is_err() { break },
                () = rule(&self, &now) => {}
            }
            // Whom the streams are sent to: by now the next leader may be known.
            let next = leadership.borrow().clone();
            let address = next.other_leader().map_or("", |peer| &peer.address);
            self.hub.end(address);
            if next == Leadership::Stopped {
                break;
            }
        }
        self.hub.end("");
    }
}

/// Rules while polled; never ends by itself.
async fn rule(leader: &Arc<Leader>, now: &Leadership) {
    let Some(term) = now.leading() else {
        return std::future::pending().await;
    };
    let began = Instant::now();
    // Everything that earlier leaders acknowledged must be in the records before they are read.
    while let Err(error) = leader.node.linearizable().await {
        tracing::debug!(term, %error, "the new leader cannot serve reads yet");
        tokio::time::sleep(RETRY).await;
    }
    if let Err(corruption) = leader.hub.begin(term, began) {
        leader
            .damage
            .report("the new leader's initial state", &corruption);
        return std::future::pending().await;
    }
    tracing::info!(term, "this node is the leader");
    // Dropped with this future, and with it all drivers.
    let mut drivers = JoinSet::new();
    drivers.spawn(survey::run(leader.clone()));
    drivers.spawn(work::run(leader.clone()));
    drivers.spawn(expiry::run(leader.clone()));
    drivers.spawn(crate::allowance::run(leader.clone()));
    for driver in leader.node.drivers() {
        drivers.spawn(driver);
    }
    loop {
        tokio::select! {
            () = leader.hub.volumes_changed() => {
                if let Err(corruption) = leader.hub.follow_volumes() {
                    leader.damage.report("a volume's sessions", &corruption);
                }
            }
            Some(ended) = drivers.join_next() => {
                // They never end by themselves.
                tracing::error!(?ended, "a background task stopped; the next leader continues its work");
            }
        }
    }
}
