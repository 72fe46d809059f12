//! Reserves inodes for deferred creates, and waits for the reservations that others return.

use std::time::{Duration, Instant};

use heliofs_proto::limits::CORE_LEVEL_FAST_PATHS;
use heliofs_proto::v1::{self, command::Op};

use crate::errno::Errno;
use crate::outbox::Outbox;
use crate::types::Caller;

/// How long a rejected create waits for idle reservations, which live mounts return sooner.
const CONTENDED_WAIT: Duration = Duration::from_secs(3);
const CONTENDED_PAUSE: Duration = Duration::from_millis(200);

impl Outbox {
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

    /// Whether a create that failed with `errno` fits once idle reservations have been returned.
    pub(crate) async fn fits_soon(&self, errno: Errno, parent: u64, mut caller: Caller) -> bool {
        let session = self.cx.session();
        let level = session.welcome().settings.unwrap_or_default().core_level;
        // An older cluster would take the request for one that returns all reserved bytes.
        if ![Errno::DQUOT, Errno::NOSPC].contains(&errno) || level < CORE_LEVEL_FAST_PATHS {
            return false;
        }
        if let Some((directory, _)) = self.cx.coherence.cache.attr(parent)
            && directory.mode & libc::S_ISGID != 0
        {
            caller.gid = directory.gid;
        }
        let probe = v1::Reserve {
            ino: parent,
            inodes: 1,
            keeps_bytes: true,
            keeps_inodes: true,
            for_creates: true,
            dry_run: true,
            ..v1::Reserve::default()
        };
        let until = Instant::now() + CONTENDED_WAIT;
        loop {
            let granted = match session
                .mutate(caller.into(), Op::Reserve(probe.clone()))
                .await
            {
                Ok(reply) => reply.granted.unwrap_or_default(),
                Err(error) => {
                    // The caller reports the rejection of the create.
                    tracing::debug!(%error, "cannot look for reserved inodes");
                    return false;
                }
            };
            if !granted.contended || Instant::now() >= until {
                return granted.inodes > 0;
            }
            tokio::time::sleep(CONTENDED_PAUSE).await;
        }
    }
}
