//! The names and permissions that a client may still use although the leader has invalidated them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

/// What a kernel uses without asking its mount.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Cached {
    /// The entries of this directory.
    Names(u64),
    /// The mode, owner and ACL of this inode.
    Permissions(u64),
}

/// A request for a confirmation that the client has not answered.
#[derive(Debug)]
struct Request {
    cached: Cached,
    /// The last invalidation that the confirmation covers.
    covers: u64,
    waiter: oneshot::Sender<()>,
}

/// The state of one stream. Its size is bounded by the traffic of two lifetimes.
#[derive(Debug)]
pub(super) struct Unconfirmed {
    /// How long after an invalidation the client's copy has expired by itself.
    lifetime: Duration,
    /// The number and the time of the last invalidation of each.
    invalidated: HashMap<Cached, (u64, Instant)>,
    requests: HashMap<u64, Request>,
    last_number: u64,
    pruned: Instant,
}

impl Unconfirmed {
    pub(super) fn new(lifetime: Duration, now: Instant) -> Self {
        Self {
            lifetime,
            invalidated: HashMap::new(),
            requests: HashMap::new(),
            last_number: 0,
            pruned: now,
        }
    }

    pub(super) fn lifetime(&self) -> Duration {
        self.lifetime
    }

    /// Records that `cached` was invalidated.
    pub(super) fn sent(&mut self, cached: Cached, now: Instant) {
        if now >= self.pruned + self.lifetime {
            self.pruned = now;
            self.invalidated
                .retain(|_, (_, sent)| now < *sent + self.lifetime);
            self.requests.retain(|_, it| !it.waiter.is_closed());
        }
        self.last_number += 1;
        self.invalidated.insert(cached, (self.last_number, now));
    }

    pub(super) fn names(&self) -> Vec<Cached> {
        let all = self.invalidated.keys().copied();
        all.filter(|it| matches!(it, Cached::Names(_))).collect()
    }

    /// Starts a request, unless the client has no stale copy of `cached`. Returns its number
    /// and a receiver for the confirmation.
    pub(super) fn request(
        &mut self,
        cached: Cached,
        now: Instant,
    ) -> Option<(u64, oneshot::Receiver<()>)> {
        let (covers, sent) = *self.invalidated.get(&cached)?;
        if now >= sent + self.lifetime {
            return None;
        }
        let (waiter, confirmed) = oneshot::channel();
        self.last_number += 1;
        self.requests.insert(
            self.last_number,
            Request {
                cached,
                covers,
                waiter,
            },
        );
        Some((self.last_number, confirmed))
    }

    pub(super) fn confirmed(&mut self, number: u64) {
        let Some(request) = self.requests.remove(&number) else {
            return;
        };
        // The command may have stopped waiting.
        request.waiter.send(()).ok();
        if let Some((last, _)) = self.invalidated.get(&request.cached)
            && *last == request.covers
        {
            self.invalidated.remove(&request.cached);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmation_covers_only_earlier_invalidations_of_its_directory() {
        let (now, lifetime) = (Instant::now(), Duration::from_secs(1));
        let mut stream = Unconfirmed::new(lifetime, now);
        assert!(stream.request(Cached::Names(7), now).is_none());
        stream.sent(Cached::Names(7), now);
        stream.sent(Cached::Names(8), now);
        assert!(stream.request(Cached::Permissions(7), now).is_none());
        let (first, _) = stream.request(Cached::Names(7), now).unwrap();
        stream.sent(Cached::Names(7), now);
        stream.confirmed(first);
        let (second, _) = stream.request(Cached::Names(7), now).unwrap();
        stream.confirmed(second);
        assert!(stream.request(Cached::Names(7), now).is_none());
        assert!(stream.request(Cached::Names(8), now).is_some());
        assert!(stream.request(Cached::Names(8), now + lifetime).is_none());
    }
}
