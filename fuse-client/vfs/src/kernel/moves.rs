//! Lets the kernel move a directory that another host has moved. See docs/design/kernel.md.
//!
//! If the directory is still in use under its old parent, a lookup of the new name must move the
//! kernel's entry. `__d_unalias` only *tries* the two locks that it needs: the old parent's, and the
//! one that all renames between directories share. If either is taken, the lookup fails with ESTALE.
//!
//! The mount therefore pauses path walks through the directories concerned, at the GETATTR of their
//! permission check, and replies when it has seen their locks free. The times below only decide
//! when to try something else. They never affect what a path resolves to.

mod traffic;

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use heliofs_proto::task::spawn_boxed;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use self::traffic::{Phase, STEP, Traffic};
use crate::cache::coherence::Coherence;

/// A lock that stays taken for this long without a request has a holder that waits for the lookup.
/// The way is also kept free for this long for the kernel's retry.
const QUIET: Duration = Duration::from_millis(250);

/// The longest time that a lookup waits, and that a path walk is paused.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// See the module.
pub(crate) struct Moves {
    coherence: Arc<Coherence>,
    traffic: Mutex<Traffic>,
    /// Paused walks may be able to continue.
    changed: Notify,
}

impl Moves {
    pub(super) fn new(coherence: Arc<Coherence>) -> Arc<Self> {
        Arc::new(Self {
            coherence,
            traffic: Mutex::new(Traffic::new(Instant::now())),
            changed: Notify::new(),
        })
    }

    /// Whether the kernel must not cache the attributes of `ino`, so that walks can be paused there.
    pub(super) fn watches(&self, ino: u64) -> bool {
        self.traffic.lock().watches(ino)
    }

    /// A namespace operation holds the kernel's locks of `directories` while the result lives.
    pub(super) fn changing<'a>(&'a self, directories: &'a [u64]) -> impl Drop + 'a {
        let record = move |count| {
            self.traffic
                .lock()
                .change(directories, count, Instant::now())
        };
        record(1);
        scopeguard::guard((), move |()| record(-1))
    }

    /// A lookup in `directory` runs while the result lives.
    pub(super) fn looking(&self, directory: u64) -> impl Drop + '_ {
        let record = move |count| self.traffic.lock().lookup(directory, count, Instant::now());
        record(1);
        scopeguard::guard((), move |()| record(-1))
    }

    /// Pauses a GETATTR while it is in the way of a move. It then runs while the result lives.
    pub(crate) async fn admit(&self, ino: u64) -> Option<impl Drop + '_> {
        if !self.traffic.lock().pauses(ino) {
            return None;
        }
        // After that time the walk continues, and the move may fail.
        Box::pin(timeout(WAIT_MAX, self.pause(ino))).await.ok();
        let record = move |count| self.traffic.lock().request(ino, count, Instant::now());
        record(1);
        Some(scopeguard::guard((), move |()| record(-1)))
    }

    async fn pause(&self, directory: u64) {
        {
            // The kernel also checks permissions under the lock, and such a request must go on.
            let suspect = self.traffic.lock().suspect(Instant::now());
            scopeguard::defer!(self.traffic.lock().dismiss(suspect));
            let mut unlocked = pin!(self.coherence.until_unlocked(directory));
            while timeout(STEP, &mut unlocked).await.is_err() {
                let mut traffic = self.traffic.lock();
                if !traffic.pauses(directory) || traffic.lets_go(suspect, Instant::now()) {
                    return;
                }
            }
        }
        self.wait_while(move |traffic| traffic.pauses(directory))
            .await;
    }

    /// Pauses a program that has closed a file in a watched directory, which it may rename next.
    /// It holds no lock, so this needs no probe however many programs compete.
    pub(crate) async fn after_close(&self, ino: u64) {
        if self.traffic.lock().is_idle() {
            return;
        }
        let parents = self.coherence.dentries.lock().parents(ino);
        let paused = self.wait_while(move |traffic| parents.iter().any(|it| traffic.watches(*it)));
        Box::pin(timeout(WAIT_MAX, paused)).await.ok();
    }

    async fn wait_while(&self, holds: impl Fn(&Traffic) -> bool + Send) {
        loop {
            let changed = self.changed.notified();
            if !holds(&self.traffic.lock()) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until the kernel can move `directory` from one parent to the other.
    pub(super) async fn make_way(self: &Arc<Self>, directory: u64, from: u64, to: u64) {
        let path = self.coherence.dentries.lock().path_to(to);
        let id = self
            .traffic
            .lock()
            .begin(directory, (from, to), path, Instant::now());
        self.changed.notify_waiters();
        let this = scopeguard::guard(self.clone(), move |this| {
            this.traffic.lock().end(id);
            this.changed.notify_waiters();
        });
        let is_free = self.drain().await;
        self.traffic.lock().enter(id, Phase::Replied);
        spawn_boxed(async move {
            // This includes the lock of `to`, which the lookup holds until it has tried the move.
            this.drain().await;
            if !is_free || this.traffic.lock().is_contested(id) {
                this.traffic.lock().enter(id, Phase::Retrying);
                this.changed.notify_waiters();
                sleep(QUIET).await;
            }
        });
    }

    /// Waits until no operation holds a lock that a move needs. Returns false if it gives up.
    async fn drain(&self) -> bool {
        let drained = async {
            let watched = self.traffic.lock().watched();
            self.coherence.expire_attrs(&watched).await;
            loop {
                let (began, directories) = (Instant::now(), self.traffic.lock().to_probe());
                if !self.probe(&directories).await {
                    return false;
                }
                if self.traffic.lock().was_still_at(began) {
                    return true;
                }
                sleep(STEP).await;
            }
        };
        timeout(WAIT_MAX, drained).await.unwrap_or(false)
    }

    /// Waits until each lock has been free once. Returns false if its holder makes no progress.
    async fn probe(&self, directories: &[u64]) -> bool {
        let probes = directories
            .iter()
            .map(|it| self.coherence.until_unlocked(*it));
        let (mut unlocked, mut active) = (pin!(join_all(probes)), Instant::now());
        while timeout(STEP, &mut unlocked).await.is_err() {
            if self.traffic.lock().is_active(directories) {
                active = Instant::now();
            } else if active.elapsed() >= QUIET {
                return false;
            }
        }
        true
    }
}
