//! Lists a directory under its read lease once programs keep creating names in it.
//!
//! The kernel looks each name up before it creates it. With all names under a lease that costs no
//! request, and the lease outlasts this client's own operations. A new directory comes with one.

use std::num::NonZeroUsize;

use heliofs_proto::ids::Ino;
use lru::LruCache;
use meta_client::{ClientError, Session, Watcher};

use super::Names;
use super::dir::PAGE_MAX;
use crate::context::next_cookie;

/// Names of this many bytes are listed in about the time of one lookup.
const BYTES_PER_LOOKUP: u64 = 1024;

/// The session would not keep the listing of a larger directory.
const BYTES_MAX: u64 = 1 << 20;

/// Each listing that brings no lease doubles the wait for the next one, up to this many times.
const DOUBLINGS_MAX: u32 = 5;

const DIRECTORIES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("the number is not 0");

#[derive(Default)]
struct Count {
    creates: u64,
    failures: u32,
}

/// Lists a directory when its lookups have taken as long as that will, which at worst doubles them.
pub(super) struct Policy(LruCache<u64, Count>);

impl Default for Policy {
    fn default() -> Self {
        Self(LruCache::new(DIRECTORIES_MAX))
    }
}

impl Policy {
    /// Counts a create in a directory whose names have `bytes`. Returns whether to list it.
    fn is_due(&mut self, ino: u64, bytes: u64) -> bool {
        let count = self.0.get_or_insert_mut(ino, Count::default);
        count.creates += 1;
        let is_due =
            bytes <= BYTES_MAX && count.creates > (2 + bytes / BYTES_PER_LOOKUP) << count.failures;
        if is_due {
            (count.creates, count.failures) = (0, DOUBLINGS_MAX.min(count.failures + 1));
        }
        is_due
    }
}

impl Names {
    /// A name is about to be created in `parent`.
    pub(super) async fn lease_if_busy(&self, parent: u64) {
        let (coherence, session) = (&self.cx.coherence, self.cx.session());
        if coherence.serves_programs()
            && coherence.leases_names()
            && session.lease_valid()
            && !session.knows_all_names(Ino(parent))
            && let Some((attr, _)) = coherence.cache.attr(parent)
            && self.leasing.lock().is_due(parent, attr.size)
        {
            // It is rare, and would enlarge the future of every create.
            if let Err(error) = Box::pin(list(&session, Ino(parent))).await {
                // The create meets the same trouble, and reports it.
                tracing::debug!(parent, %error, "cannot lease a directory");
            }
            if session.knows_all_names(Ino(parent)) {
                self.leasing.lock().0.pop(&parent);
            }
        }
    }
}

/// Stops at the first page that the session does not keep.
async fn list(session: &Session, ino: Ino) -> Result<(), ClientError> {
    let mut next = Some(0);
    while let Some(after) = next {
        let (page, _) = session.list_and_lease(ino, after, PAGE_MAX, false).await?;
        next = next_cookie(&page).filter(|_| session.list_leased(ino, after, 0).is_some());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_listed_later_if_it_is_large_or_has_brought_no_lease() {
        let mut policy = Policy::default();
        let mut creates = |ino, bytes| (1..5000).find(|_| policy.is_due(ino, bytes));
        let small = [0; 7].map(|bytes| creates(7, bytes).unwrap());
        assert_eq!(small, [3, 5, 9, 17, 33, 65, 65]);
        assert_eq!(creates(8, 60 * BYTES_PER_LOOKUP), Some(63));
        assert_eq!(creates(9, BYTES_MAX + 1), None);
    }
}
