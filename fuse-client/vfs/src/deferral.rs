//! The optional layer that acknowledges changes before they commit.
//!
//! A client has it with `--deferred` or `--writeback`, and when it finds the deferred operations or
//! the staged data of a predecessor. The rest of the crate calls it for these purposes:
//!
//! | Purpose | Part |
//! |---|---|
//! | Try a lookup, a listing, an open or a change locally | [`Deferral::names`] |
//! | Wait until earlier deferred operations have committed | [`Deferral::queue`] |
//! | Acknowledge a `close` or an `fsync` early | [`Deferral::closes`], [`Deferral::stager`] |
//! | Report uploads, which bound what may be acknowledged | [`Deferral::backlog`] |
//! | Start, recall, suspend and restore | The methods of [`Deferral`] |

mod close;
pub mod directories;
mod queue;
mod recalls;
pub mod staging;

use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use heliofs_proto::task::SpawnBoxed;
use meta_client::Recalled;

use self::close::Closes;
use self::close::backlog::Backlog;
use self::directories::local::LocalNames;
pub(crate) use self::directories::{DelegatedDirectories, Listed, Queued};
use self::queue::send::Sender;
use self::queue::turn::QueueHandle;
pub(crate) use self::staging::Stage;
use self::staging::Stager;
use crate::cache::meta_cache::pinned::Pins;
use crate::context::Context;
use crate::context::storage::Storage;
use crate::recovery::log::operations::{self, QueueLog};
use crate::write::Data;
use crate::write::inline::InlinePolicy;

/// See the module.
pub(crate) struct Deferral {
    cx: Arc<Context>,
    pub(crate) names: LocalNames,
    pub(crate) queue: QueueHandle,
    pub(crate) closes: Arc<Closes>,
    pub(crate) stager: Stager,
    pub(crate) backlog: Arc<Backlog>,
}

impl Deferral {
    pub(crate) fn new(
        cx: &Arc<Context>,
        storage: &Arc<Storage>,
        inline: &Arc<InlinePolicy>,
    ) -> Arc<Self> {
        cx.coherence.ahead.lock().pins = Pins::of(&cx.coherence.cache);
        let (queue, backlog) = (
            QueueHandle { cx: cx.clone() },
            Backlog::new(cx, storage, inline),
        );
        let closes = Closes::new(&queue, &backlog);
        Arc::new(Self {
            cx: cx.clone(),
            names: LocalNames::new(&queue, &closes),
            stager: Stager::new(cx, storage, inline),
            queue,
            closes,
            backlog,
        })
    }

    /// Starts the background tasks. See [`recalls::run_returns`] for `uncover`.
    pub(crate) fn start(
        &self,
        data: &Arc<Data>,
        uncover: impl Fn(Vec<Recalled>) -> BoxFuture<'static, ()> + Send + 'static,
    ) {
        let (cx, data) = (self.cx.clone(), data.clone());
        self.cx.runtime.spawn_boxed(Sender { cx, data }.run());
        self.cx
            .spawn_until_stop(recalls::run_returns(self.queue.clone(), uncover));
        self.cx
            .spawn_until_stop(recalls::run_reports(self.cx.clone()));
    }

    /// The inodes and directories of the deferred operations that have no outcome yet.
    pub(crate) fn pending(&self) -> Vec<u64> {
        self.cx.coherence.ahead.lock().unsettled()
    }

    /// Drains the queue and returns all directories, also those that are being requested.
    pub(crate) async fn suspend(&self) {
        let directories = &self.cx.coherence.ahead;
        directories.lock().policy.cancel();
        directories.suspend();
        let is_done =
            directories.until(|it| (it.is_idle() && it.returning().is_empty()).then_some(()));
        is_done.await;
    }

    /// Copies the deferred operations to `log` from now on.
    pub(crate) fn keep_log(&self, log: QueueLog) {
        self.cx.coherence.ahead.lock().queue.keep_log(log);
    }

    /// Queues the operations of a crashed worker, which wait for [`QueueHandle::drain_inherited`].
    pub(crate) fn inherit(&self, backlog: operations::Backlog) {
        let mut state = self.cx.coherence.ahead.lock();
        state.queue.inherit(backlog, Instant::now());
    }

    pub(crate) fn has_reserved_inodes(&self) -> bool {
        self.cx.coherence.ahead.lock().inodes_due().is_some()
    }

    /// Returns the inodes that earlier workers have reserved.
    pub(crate) fn return_reserved_inodes(&self) {
        self.cx
            .coherence
            .ahead
            .lock()
            .return_inodes_at(Instant::now());
        self.cx.coherence.ahead.work.notify_one();
    }
}
