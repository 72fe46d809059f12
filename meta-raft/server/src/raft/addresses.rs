//! Tells the transport where the members are, before an election needs to reach them.

use std::sync::Arc;
use std::time::Duration;

use meta_transport::{Tls, names};
use tokio_util::sync::CancellationToken;

use super::members::MembersWatch;

/// Followers do not call each other until the leader fails, so nothing else refreshes their names.
const REFRESH_EVERY: Duration = Duration::from_secs(30);

/// Keeps the other members' names resolved, and tells `tls` under which name they call `node`.
pub(crate) async fn run(
    node: u64,
    mut members: MembersWatch,
    tls: Option<Arc<Tls>>,
    cancel: CancellationToken,
) {
    loop {
        let current = members.borrow_and_update().clone();
        for (id, peer) in current.iter() {
            if *id != node {
                names::prefetch(&peer.address);
            } else if let Some(tls) = &tls {
                tls.serve_as_node(names::host_of(&peer.address));
            }
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(REFRESH_EVERY) => {}
            Ok(()) = members.changed() => {}
        }
    }
}
