//! The directories in which a client may still use names that the leader has invalidated.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

/// A request for a confirmation that the client has not answered.
#[derive(Debug)]
struct Request {
    directory: u64,
    /// The last invalidation that the confirmation covers.
    covers: u64,
    waiter: oneshot::Sender<()>,
}

/// The state of one stream. Its size is bounded by the traffic of two lifetimes.
#[derive(Debug)]
pub(super) struct Unconfirmed {
    /// How long after an invalidation the client's cached names have expired by themselves.
    lifetime: Duration,
    /// The number and the time of the last invalidation of each directory.
    directories: HashMap<u64, (u64, Instant)>,
    requests: HashMap<u64, Request>,
    last_number: u64,
    pruned: Instant,
}

impl Unconfirmed {
    pub(super) fn new(lifetime: Duration, now: Instant) -> Self {
        Self {
            lifetime,
            directories: HashMap::new(),
            requests: HashMap::new(),
            last_number: 0,
            pruned: now,
        }
    }

    pub(super) fn lifetime(&self) -> Duration {
        self.lifetime
    }

    /// Records that names in `directory` were invalidated.
    pub(super) fn sent(&mut self, directory: u64, now: Instant) {
        if now >= self.pruned + self.lifetime {
            self.pruned = now;
            self.directories
                .retain(|_, (_, sent)| now < *sent + self.lifetime);
            self.requests.retain(|_, it| !it.waiter.is_closed());
        }
        self.last_number += 1;
        self.directories.insert(directory, (self.last_number, now));
    }

    pub(super) fn directories(&self) -> Vec<u64> {
        self.directories.keys().copied().collect()
    }

    /// Starts a request, unless the client has no stale names in `directory`. Returns its number
    /// and a receiver for the confirmation.
    pub(super) fn request(
        &mut self,
        directory: u64,
        now: Instant,
    ) -> Option<(u64, oneshot::Receiver<()>)> {
        let (covers, sent) = *self.directories.get(&directory)?;
        if now >= sent + self.lifetime {
            return None;
        }
        let (waiter, confirmed) = oneshot::channel();
        self.last_number += 1;
        self.requests.insert(
            self.last_number,
            Request {
                directory,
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
        if let Some((last, _)) = self.directories.get(&request.directory)
            && *last == request.covers
        {
            self.directories.remove(&request.directory);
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
        assert!(stream.request(7, now).is_none());
        stream.sent(7, now);
        stream.sent(8, now);
        let (first, _) = stream.request(7, now).unwrap();
        stream.sent(7, now);
        stream.confirmed(first);
        let (second, _) = stream.request(7, now).unwrap();
        stream.confirmed(second);
        assert!(stream.request(7, now).is_none());
        assert!(stream.request(8, now).is_some());
        assert!(stream.request(8, now + lifetime).is_none());
    }
}
