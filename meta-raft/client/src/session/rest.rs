//! Lets an idle session do without its lease, so that it needs only a few pings and delays nobody.
//!
//! A lease serves only cached reads. A session that has had none for a while, and has nothing open,
//! locked or delegated, gives it up and *rests*. The next look at the lease finds it over, which
//! sends that one read to the leader, and ends the rest.
//!
//! It tells the leader once its kernel has nothing left from the lease either. Other clients' changes
//! then no longer wait for it, so it begins to rest early if a few of them have had to.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use heliofs_proto::clock::BootInstant;
use heliofs_proto::limits::KERNEL_SLACK;
use heliofs_proto::v1;
use tokio::sync::Notify;

use super::Session;
use super::lease::Lease;
use super::shared::Shared;

/// A session rests after one to two times this many leases without a cached read.
pub(super) const IDLE_LEASES: u32 = 5;

/// A session whose lease is unused rests when the leader has asked it this often to confirm a change
/// or to return a read lease. A single change is not worth the round trip after the rest.
const ASKED_MAX: u32 = 3;

/// The time between the pings of a resting session. A leader expects one within two leases, and
/// HTTP/2 would send its own after two seconds.
pub(super) fn ping_every(welcome: &v1::Welcome) -> Duration {
    let lease = Duration::from_millis(welcome.lease_ms.max(1));
    (lease * 3 / 2).min(Duration::from_millis(welcome.session_timeout_ms / 4).max(lease / 3))
}

/// What a session's handles and its clock share about resting.
pub(super) struct Rest {
    is_allowed: AtomicBool,
    /// Somebody has looked at the lease since the clock last asked.
    is_wanted: AtomicBool,
    /// Notified when `is_wanted` is set.
    pub(super) wanted: Notify,
    /// Until when the leader counts as reachable while there is no lease.
    pub(super) contact: Lease,
    /// See `ClientFrame.rests`.
    pub(super) is_announced: AtomicBool,
    /// How often the leader has waited for the session while its lease was unused.
    asked: AtomicU32,
}

impl Rest {
    pub(super) fn new(now: BootInstant) -> Self {
        Self {
            is_allowed: AtomicBool::new(false),
            is_wanted: AtomicBool::new(true),
            wanted: Notify::new(),
            contact: Lease::new(now),
            is_announced: AtomicBool::new(false),
            asked: AtomicU32::new(0),
        }
    }

    /// Comes before each use of the lease, so it usually only reads.
    pub(super) fn want_lease(&self) {
        if !self.is_wanted() {
            self.is_wanted.store(true, Ordering::Relaxed);
            self.wanted.notify_one();
        }
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Relaxed)
    }

    /// Whether nobody has needed the lease since the last call.
    pub(super) fn take_unwanted(&self) -> bool {
        !self.is_wanted.swap(false, Ordering::Relaxed) && self.is_allowed.load(Ordering::Relaxed)
    }
}

impl Shared {
    /// Notes that somebody waits for this session's response, which must not have been queued yet.
    /// It then tells the leader of a rest that begins here.
    pub(super) fn note_awaited(&self) {
        let (rest, now) = (&self.rest, BootInstant::now());
        if !self.lease.is_unused(KERNEL_SLACK, now) {
            rest.asked.store(0, Ordering::Relaxed);
        } else if self.lease.valid_at(now)
            && rest.asked.fetch_add(1, Ordering::Relaxed) + 1 >= ASKED_MAX
            && rest.is_allowed.load(Ordering::Relaxed)
            && self.state.lock().is_idle()
        {
            rest.asked.store(0, Ordering::Relaxed);
            rest.is_wanted.store(false, Ordering::Relaxed);
            self.begin_rest(now);
        }
    }
}

impl Session {
    /// Lets the session give up its lease while it is idle, without [`super::Event::LeaseLost`]. The
    /// owner must ask [`Session::lease_valid`] before each use of a cache.
    #[doc(hidden)]
    pub fn allow_rest(&self) {
        self.shared().rest.is_allowed.store(true, Ordering::Relaxed);
    }

    /// Whether the leader responds in time. Unlike a look at the lease, this does not end a rest.
    #[doc(hidden)]
    pub fn is_in_contact(&self) -> bool {
        let shared = self.shared();
        // In this order, because the contact outlasts the beginning and the end of a rest.
        shared.lease.valid() || shared.rest.contact.valid() || shared.lease.valid()
    }
}
