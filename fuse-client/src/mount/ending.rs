//! The end of a mount: whatever ends it, what programs have written is stored first.
//!
//! The kernel lets go at once, whoever unmounts. The process stays until everything is stored, and tries again for as long as that
//! takes. Only who is told to end ([`Mounted::end_within`], [`Mounted::give_up_in`]) gives data up, and names the files.

use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proto::task::SpawnBoxed;
use heliofs_vfs::shutdown::{Shutdown, Unstored};
use tokio_util::sync::CancellationToken;

use super::{Disconnected, MountError, Mounted, unmount};

/// For what is left to do when data was given up: staging it, finding names, telling the server.
const LAST_STEPS: Duration = Duration::from_secs(15);

/// Whoever ends a mount tells its last task.
#[derive(Clone, Debug, Default)]
pub(super) struct Orders {
    /// The mount ends although the kernel has not let go: programs use it.
    pub(super) leave: CancellationToken,
    /// What is not stored by now is given up.
    pub(super) give_up: CancellationToken,
    /// The last task tells this one: the connection has ended, or is no longer served.
    unmounted: CancellationToken,
}

/// The last task of a mount: waits for its end, stores what is left, and ends everything.
pub(super) async fn finish(
    shutdown: Shutdown,
    kernel: Disconnected,
    mount_point: PathBuf,
    notifiers: Vec<JoinHandle<()>>,
    flush_marker: Option<PathBuf>,
    orders: Orders,
) -> Result<(), MountError> {
    tokio::select! {
        ended = kernel => match ended {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the FUSE connection failed"),
            Err(_) => tracing::error!("an event loop panicked"),
        },
        () = orders.leave.cancelled() => {}
    }
    orders.unmounted.cancel();
    let files = shutdown.unflushed_count();
    tracing::info!(
        mount_point = %mount_point.display(),
        files,
        "unmounted; this process keeps running until all data is flushed"
    );
    let in_bucket = || flush_marker.as_deref().is_some_and(Path::exists);
    let finished = shutdown.finish(&in_bucket, &orders.give_up, notifiers);
    finished.await.map_err(MountError::DataLost)
}

impl Mounted {
    /// Waits until it is unmounted. Its data may not be flushed yet.
    #[doc(hidden)]
    pub async fn unmounted(&self) {
        self.orders.unmounted.cancelled().await;
    }

    /// Stores everything that was written before the call, and tries again until `within` is over; the mount goes on. What is not
    /// stored by then. With writeback what is staged counts as stored, unless `in_bucket`.
    pub fn store(&self, within: Duration, in_bucket: bool) -> BoxFuture<'_, Vec<Unstored>> {
        Box::pin(async move {
            let enough = CancellationToken::new();
            self.cancel_in(within, &enough);
            self.shutdown.flush(in_bucket, &enough).await
        })
    }

    /// See [`Shutdown::discard_rejected`].
    #[doc(hidden)]
    pub fn discard_rejected(&self) {
        self.shutdown.discard_rejected();
    }

    /// What is not stored when `within` is over is given up, if the mount has been unmounted by then.
    pub fn give_up_in(&self, within: Duration) {
        self.cancel_in(within, &self.orders.give_up);
    }

    fn cancel_in(&self, within: Duration, token: &CancellationToken) {
        let token = token.clone();
        self.fs.runtime().spawn_boxed(async move {
            tokio::time::sleep(within).await;
            token.cancel();
        });
    }

    /// Ends the mount, whoever uses it, and stores everything; what is not stored when `within` is over is given up.
    ///
    /// Errors: `DataLost`.
    pub fn end_within(&self, within: Duration) -> BoxFuture<'_, Result<(), MountError>> {
        Box::pin(async move {
            self.give_up_in(within);
            if self.ended.borrow().is_none() {
                self.shutdown.collect_mapped_pages(within / 2).await;
                if self.is_there() {
                    self.let_go();
                }
                // Programs may use it still, also through a bind mount. What they are told to be written from here on would be lost.
                self.shutdown.reject_changes();
                self.orders.leave.cancel();
            }
            match tokio::time::timeout(within + LAST_STEPS, self.wait()).await {
                Ok(ended) => ended,
                Err(_) => Err(MountError::DataLost(self.shutdown.unflushed().await)),
            }
        })
    }

    /// Unmounts. A mount that is in use is hidden, so that nobody begins to use it.
    fn let_go(&self) {
        let Err(error) = unmount(&self.mount_point, false) else {
            return;
        };
        tracing::warn!(%error, "stopping the mount anyway: programs that use it will get errors");
        if let Err(error) = unmount(&self.mount_point, true) {
            tracing::warn!(%error, "cannot detach the mount point; every access to it will fail");
        }
    }
}
