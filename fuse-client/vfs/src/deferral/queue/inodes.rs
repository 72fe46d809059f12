//! Reserves inodes for deferred creates.

use std::time::Instant;

use heliofs_proto::v1::command::Op;

use super::send::Sender;
use crate::types::Caller;

impl Sender {
    /// Reserves or returns inodes if that is due. Only the task that sends batches may call this,
    /// since a batch in flight would change the reservation that the request describes.
    pub(super) async fn update_inodes(&self) {
        let (ahead, session) = (&self.cx.coherence.ahead, self.cx.session());
        let Some(request) = ahead.lock().inode_request(Instant::now()) else {
            return;
        };
        let (uid, gid) = request.owner;
        let caller = Caller {
            uid,
            gid,
            ..Caller::default()
        };
        let op = Op::Reserve(request.op.clone());
        let reply = session
            .mutate(caller.into(), op)
            .await
            .inspect_err(|error| {
                // Creates wait for their commit instead, which reports the error if it lasts.
                tracing::debug!(%error, "cannot update the reserved inodes");
            });
        ahead
            .lock()
            .inodes_granted(&request, reply.ok().as_ref(), Instant::now());
        ahead.wake();
    }
}
