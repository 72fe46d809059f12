//! Asks for the versions of open files that the leader has stopped tracking, which also makes it
//! track them again. A file whose version is not confirmed in time loses its pages.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use heliofs_proto::ids::Ino;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Upkeep;
use crate::errno::{Errno, FsResult};
use crate::file::inode::Inode;
use crate::types::KERNEL_LIFETIME_MAX;

/// Requests that are under way together. They share frames and leadership checks.
const REQUESTS_MAX: usize = 512;

/// A leader may evict one open file to track another, which must not become a busy loop.
const ROUND_MIN: Duration = Duration::from_millis(100);

impl Upkeep {
    pub(super) async fn run_revalidation(self: Arc<Self>) {
        loop {
            let (since, inos) = self.cx.coherence.untracked.next().await;
            let (deadline, began) = (since + KERNEL_LIFETIME_MAX, Instant::now());
            stream::iter(inos)
                .for_each_concurrent(REQUESTS_MAX, |ino| self.revalidate(ino, deadline))
                .await;
            sleep_until(began + ROUND_MIN).await;
        }
    }

    async fn revalidate(&self, ino: u64, deadline: Instant) {
        let coherence = &self.cx.coherence;
        let Some(inode) = coherence.inodes.get(ino) else {
            return coherence.untracked.done(ino);
        };
        if Instant::now() >= deadline {
            return coherence.revalidated(ino, None);
        }
        match timeout_at(deadline, self.current_version(&inode)).await {
            Ok(Ok(data_seq)) => coherence.revalidated(ino, Some(data_seq)),
            failure => {
                tracing::debug!(
                    ino,
                    ?failure,
                    "cannot revalidate a file; dropping its pages"
                );
                coherence.revalidated(ino, None);
            }
        }
    }

    async fn current_version(&self, inode: &Inode) -> FsResult<u64> {
        self.outbox.settled(&[inode.ino]).await?;
        let (generation, session) = (self.cx.generation(), self.cx.session());
        // Unlike a request for attributes, one for no extents subscribes to changes of the content.
        let (page, at) = session.get_extents(Ino(inode.ino), 0, 0, 1).await?;
        let attr = page.attr.ok_or(Errno::IO)?;
        self.cx.saw(generation, &attr, at);
        inode.fetched(&attr, at, 0..0, &[]);
        Ok(attr.data_seq)
    }
}
