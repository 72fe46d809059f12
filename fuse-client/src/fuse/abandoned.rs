//! Orders new requests after those that still run although the kernel was answered with EINTR.
//!
//! The kernel releases its inode locks with that answer, so this table takes their place.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use heliofs_vfs::coherence::Coherence;
use heliofs_vfs::meta_cache::Found;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::scope::Scope;
use super::signals::same_process;

struct Running {
    scope: Scope,
    thread: u32,
    ended: CancellationToken,
}

/// See the module.
#[derive(Default)]
pub(super) struct Abandoned {
    running: Mutex<Vec<Arc<Running>>>,
    /// The length of `running`. While it is 0, requests look at nothing else.
    count: AtomicUsize,
}

impl Abandoned {
    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// The ends that a new request waits for. They are all older than it, so there is no cycle.
    pub(super) fn before(&self, scope: &Scope, thread: u32) -> Vec<CancellationToken> {
        if self.is_empty() {
            return Vec::new();
        }
        let mut earlier = self.running.lock().clone();
        earlier.retain(|it| scope.follows(&it.scope, || same_process(thread, it.thread)));
        earlier.iter().map(|it| it.ended.clone()).collect()
    }

    /// Registers a request until the result is dropped, and then invalidates what it has changed.
    pub(super) fn add<'a>(
        &'a self,
        scope: Scope,
        thread: u32,
        coherence: &'a Coherence,
    ) -> impl Drop + use<'a> {
        let changed = changed_inodes(&scope, coherence);
        let ended = CancellationToken::new();
        let request = Arc::new(Running {
            scope,
            thread,
            ended,
        });
        self.running.lock().push(request.clone());
        self.count.fetch_add(1, Ordering::Release);
        scopeguard::guard(request, move |request| {
            // The kernel dropped the names itself when it saw EINTR, and lookups of them have waited.
            for ino in changed {
                coherence.tell_pages(ino);
            }
            self.running.lock().retain(|it| !Arc::ptr_eq(it, &request));
            self.count.fetch_sub(1, Ordering::Release);
            request.ended.cancel();
        })
    }
}

/// The inodes that a mutation names, and those whose link count or ctime it changes.
fn changed_inodes(scope: &Scope, coherence: &Coherence) -> Vec<u64> {
    if !scope.mutates() {
        return Vec::new();
    }
    let mut inodes: Vec<u64> = scope.inodes.into_iter().flatten().collect();
    for (parent, name) in scope.names.iter().flatten() {
        if let Found::Attr(attr, _) = coherence.cache.lookup(*parent, name) {
            inodes.push(attr.ino);
        }
    }
    inodes
}
