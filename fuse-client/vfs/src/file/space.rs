//! What this mount knows of the volume's limits, and the reserved space that it has not used.
//!
//! The cluster's reservation in a scope is always at least the spare bytes here plus the dirty
//! bytes that were taken from them. A commit reduces both sides alike, so it needs no accounting.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use heliofs_proto::ids::SessionId;
use heliofs_proto::limits::{SCOPE_UNLIMITED, SCOPE_VOLUME};
use heliofs_proto::v1::{self, SpaceLimits};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Spare bytes are returned after this time. It also bounds how long a lowered limit is ignored.
const SPARE_LIFETIME: Duration = Duration::from_secs(1);

/// Files whose scope is remembered. A forgotten one costs a round trip.
const SCOPES_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("the number is not 0");

/// See the module.
#[derive(Default)]
pub(crate) struct Space {
    ledger: Mutex<Ledger>,
    /// Held across a `Reserve`, which returns whatever it does not list.
    pub(crate) reserving: tokio::sync::Mutex<()>,
    /// Notified when a file becomes dirty or a reservation changes.
    pub(crate) activity: Notify,
}

/// The state of one session. Lock it after an inode, never before.
pub(crate) struct Ledger {
    session: SessionId,
    /// `None` until the cluster has been asked.
    pub(crate) limits: Option<SpaceLimits>,
    /// By inode.
    scopes: LruCache<u64, u64>,
    /// Bytes by scope, and when they expire.
    spare: BTreeMap<u64, (u64, Instant)>,
    /// Upper bounds of the cluster's reservations by scope; `None` while an outcome is unknown.
    pub(crate) reserved: Option<BTreeMap<u64, u64>>,
}

impl Default for Ledger {
    fn default() -> Self {
        Self {
            session: SessionId::SYSTEM,
            limits: None,
            scopes: LruCache::new(SCOPES_MAX),
            spare: BTreeMap::new(),
            reserved: Some(BTreeMap::new()),
        }
    }
}

impl Space {
    /// The ledger of `session`. Nothing carries over from another session.
    pub(crate) fn of(&self, session: SessionId) -> MutexGuard<'_, Ledger> {
        let mut ledger = self.ledger.lock();
        if ledger.session != session {
            let is_first = ledger.session == SessionId::SYSTEM;
            *ledger = Ledger {
                session,
                // A late caller with the former session may have displaced this one's ledger.
                reserved: is_first.then(BTreeMap::new),
                ..Ledger::default()
            };
        }
        ledger
    }

    /// Records the scope that the cluster has named for a file, if any.
    pub(crate) fn saw(&self, ino: u64, scope: u64) {
        let at_least = match scope {
            SCOPE_UNLIMITED => return,
            SCOPE_VOLUME => SpaceLimits::Capacity,
            _ => SpaceLimits::Quotas,
        };
        let mut ledger = self.ledger.lock();
        ledger.limits = ledger.limits.map(|limits| limits.max(at_least));
        ledger.scopes.put(ino, scope);
    }

    pub(crate) fn saw_reply(&self, reply: &v1::Reply) {
        if let Some(attr) = &reply.attr {
            self.saw(attr.ino, reply.scope);
        }
    }
}

impl Ledger {
    /// The scope of a file, or `None` if the cluster must be asked.
    pub(crate) fn scope(&mut self, ino: u64) -> Option<u64> {
        match self.limits? {
            SpaceLimits::Unspecified => None,
            SpaceLimits::Unlimited => Some(SCOPE_UNLIMITED),
            SpaceLimits::Capacity => Some(SCOPE_VOLUME),
            SpaceLimits::Quotas => self.scopes.get(&ino).copied(),
        }
    }

    /// Whether the scope has this many spare bytes.
    pub(crate) fn has(&self, scope: u64, bytes: u64) -> bool {
        let is_enough =
            |(spare, until): &(u64, Instant)| *spare >= bytes && Instant::now() < *until;
        scope == SCOPE_UNLIMITED || bytes == 0 || self.spare.get(&scope).is_some_and(is_enough)
    }

    /// Takes spare bytes, if there are enough.
    pub(crate) fn take(&mut self, scope: u64, bytes: u64) -> bool {
        let has = self.has(scope, bytes);
        if has && let Some((spare, _)) = self.spare.get_mut(&scope) {
            *spare -= bytes;
        }
        has
    }

    pub(crate) fn add(&mut self, scope: u64, bytes: u64) {
        let before = self.spare.get(&scope).map_or(0, |(spare, _)| *spare);
        let until = Instant::now() + SPARE_LIFETIME;
        self.spare.insert(scope, (before + bytes, until));
    }

    /// Drops expired spare bytes, and returns the others by scope.
    pub(crate) fn unexpired(&mut self) -> BTreeMap<u64, u64> {
        let now = Instant::now();
        self.spare
            .retain(|_, (bytes, until)| *bytes > 0 && now < *until);
        self.spare
            .iter()
            .map(|(scope, (bytes, _))| (*scope, *bytes))
            .collect()
    }
}
