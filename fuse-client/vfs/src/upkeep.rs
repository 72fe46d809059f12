//! What runs beside the calls.
//!
//! - this file: follows the session; `adopt`: goes on in a new session
//! - `recalls`: others want what this mount holds; `calls`: the cluster wants all of it stored
//! - `flush_requests`: others open a file that is written here
//! - `queries`: others want a delegated file's attributes; `reclaim`: takes delegations again for unflushed data
//! - `revalidate`: checks the versions of open files that the leader has stopped tracking
//! - `segments`: deletes dead segments; `compaction`: rewrites sparse, small and fragmented data
//! - `feature_version`: notices the versions that change how small data is stored
//! - `activity`: reports throughput and unflushed data to the leader
//! - `space`: follows the limits and returns idle reservations

mod activity;
mod adopt;
mod calls;
pub mod compact;
mod compaction;
mod feature_version;
mod flush_requests;
mod queries;
mod recalls;
mod reclaim;
mod revalidate;
mod segments;
mod space;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use heliofs_proto::ids::SegmentId;
use heliofs_proto::ids::SessionId;
use heliofs_proto::task::SpawnBoxed;
use meta_client::{Event, Session};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::kernel::Kernel;
use crate::outbox::Outbox;
use crate::recovery::inherited;
use crate::types::KERNEL_LIFETIME_MAX;
use crate::write::Data;
use crate::write::flusher::Flusher;

/// Pause between two attempts to begin a session anew.
const RENEW_PAUSE: Duration = Duration::from_millis(500);

/// See the module.
pub(crate) struct Upkeep {
    cx: Arc<Context>,
    outbox: Arc<Outbox>,
    data: Arc<Data>,
    kernel: Arc<Kernel>,
    /// The data of earlier processes has been taken over, so a flush includes it.
    has_resumed: AtomicBool,
    /// The last abandoned segment has been deleted.
    has_cleaned_up: CancellationToken,
}

impl Upkeep {
    /// `unnamed`: segments that were stored and that no commit will name.
    pub(crate) fn start(kernel: &Arc<Kernel>, unnamed: UnboundedReceiver<SegmentId>) -> Arc<Self> {
        let (cx, outbox, data) = (&kernel.cx, &kernel.outbox, &kernel.data);
        let upkeep = Arc::new(Self {
            cx: cx.clone(),
            outbox: outbox.clone(),
            data: data.clone(),
            kernel: kernel.clone(),
            has_resumed: AtomicBool::new(false),
            has_cleaned_up: CancellationToken::new(),
        });
        let (runtime, options) = (&cx.runtime, &cx.options);
        runtime.spawn_boxed(upkeep.clone().run_events());
        runtime.spawn_boxed(upkeep.clone().run_abandoned(unnamed));
        runtime.spawn_boxed(upkeep.clone().run_calls());
        cx.spawn_until_stop(upkeep.clone().run_activity());
        cx.spawn_until_stop(upkeep.clone().run_revalidation());
        let coherence = cx.coherence.clone();
        cx.spawn_until_stop(async move { coherence.inodes.run_extent_eviction().await });
        // A mirror's mounts clean up its own bucket, from which nobody else deletes.
        // It may get that bucket later.
        let has_replica = data.store().second_bucket().is_some() || cx.session().welcome().mirror;
        if options.delete_segments && (!options.read_only || has_replica) {
            runtime.spawn_boxed(upkeep.clone().run_deletions());
        }
        if options.read_only {
            return upkeep;
        }
        if let Some(deferral) = &outbox.deferral {
            let upkeep = upkeep.clone();
            deferral.start(data, move |covered| {
                Box::pin(upkeep.clone().uncover(covered))
            });
        }
        runtime.spawn_boxed(Flusher::new(data).run());
        if let Some(buffer) = cx.coherence.inodes.shared.get() {
            cx.spawn_until_stop(inherited::run_release(buffer.clone()));
        }
        cx.spawn_until_stop(data.mover.clone().run());
        cx.spawn_until_stop(upkeep.clone().run_recalls());
        cx.spawn_until_stop(upkeep.clone().run_holder_notices());
        cx.spawn_until_stop(upkeep.clone().run_reclaims());
        cx.spawn_until_stop(upkeep.clone().run_feature_version());
        cx.spawn_until_stop(upkeep.clone().run_space());
        if let Some(options) = options.compaction.clone() {
            runtime.spawn_boxed(upkeep.clone().run_compaction(options));
        }
        upkeep
    }

    /// Waits for `work`. `None`: the mount has ended first.
    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.cx.stop.run_until_cancelled(work).await
    }

    /// The kernel serves reads of open files from its pages for one more lease: a cluster that is slow for a moment goes on pushing
    /// changes, and nothing was missed.
    fn forget_if_cut_off(self: Arc<Self>) {
        self.cx.runtime.clone().spawn_boxed(async move {
            // A broken connection gets as long as a silent one, so that an election can end in time.
            let granted = self.cx.session().granted_lease_left();
            sleep(granted + KERNEL_LIFETIME_MAX).await;
            if self.cx.trusted() {
                // A new stream does not report the changes that were missed before it.
                self.cx.coherence.drop_unconfirmed_pages();
            } else {
                self.cx.coherence.kernel_forgets_all();
                // No refresh can succeed without the leader.
                for inode in self.cx.coherence.inodes.all() {
                    self.cx.coherence.tell_pages(inode.ino);
                }
            }
        });
    }

    /// Follows the session; begins a new one when it is gone.
    async fn run_events(self: Arc<Self>) {
        let mut former = HashSet::new();
        loop {
            let session = self.cx.session();
            // Without a lease, the first operations of a burst could not be deferred.
            if !self.cx.options.defer_close && !self.cx.options.defer_names {
                session.allow_rest();
            }
            let Some(mut events) = session.events() else {
                tracing::error!(
                    "the session's event receiver is already taken, so a lost session will not be renewed"
                );
                return;
            };
            let why = loop {
                let Some(event) = self.unless_stopped(events.recv()).await else {
                    return;
                };
                match event {
                    Some(Event::Gone(why)) => break why,
                    Some(Event::Disconnected) => {
                        tracing::warn!("the metadata leader is unreachable; operations are waiting")
                    }
                    Some(Event::Reattached) => {
                        tracing::info!("reconnected to a metadata leader")
                    }
                    // A hand-off gives the lease up on purpose.
                    Some(Event::LeaseLost) if self.cx.is_uncached.load(Ordering::SeqCst) => {
                        self.clone().forget_if_cut_off();
                    }
                    Some(Event::LeaseLost) => {
                        tracing::info!("the session lease expired; caches are bypassed");
                        self.clone().forget_if_cut_off();
                    }
                    Some(Event::LeaseRegained | Event::Invalidate(_)) => {}
                    None => break "its tasks ended".to_owned(),
                }
            };
            if self.cx.stop.is_cancelled() {
                return;
            }
            tracing::error!(%why, "the session was lost; starting a new one");
            // Cached writes may be lost with it, and the next session may find another history.
            self.cx.coherence.discard_all();
            let mut last = session;
            loop {
                let Some(renewed) = self.renew(&last, &mut former).await else {
                    return;
                };
                match self.adopt(&renewed).await {
                    Ok(()) => break,
                    Err(why) => {
                        tracing::error!(%why, "the new session was lost too; starting another one");
                        last = renewed;
                    }
                }
            }
        }
    }

    /// `former` has the IDs of the earlier sessions. A rollback makes the volume give them out again,
    /// but this client tells its sessions apart by them.
    async fn renew(&self, session: &Session, former: &mut HashSet<SessionId>) -> Option<Session> {
        former.insert(session.id());
        loop {
            match self.unless_stopped(session.renew()).await? {
                Ok(session) if former.contains(&session.id()) => {
                    session.detach().await;
                    continue;
                }
                Ok(session) => return Some(session),
                Err(error) => tracing::warn!(%error, "cannot start a new session yet"),
            }
            self.unless_stopped(sleep(RENEW_PAUSE)).await?;
        }
    }
}
