//! Requests the delegations of directories in which this mount is busy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1;

use super::holding::ENTRIES_MAX;
use crate::context::{Context, next_cookie};
use crate::deferral::queue::turn::QueueHandle;
use crate::errno::FsResult;

/// How long a call waits for a request that it has not made. A grant may wait for a silent reader.
const REQUEST_WAIT: Duration = Duration::from_secs(2);

/// How long a new delegation waits for the return of others, during which it cannot be accepted.
const RETURNS_WAIT: Duration = Duration::from_millis(500);

/// See the module.
#[derive(Clone)]
pub(in crate::deferral) struct Requester {
    pub(in crate::deferral) cx: Arc<Context>,
    pub(in crate::deferral) queue: QueueHandle,
}

impl Requester {
    /// Before names in these directories are removed or moved, or their files are changed.
    pub(super) async fn before_change(&self, directories: &[u64]) {
        if !self.cx.options.defer_names {
            return;
        }
        if self.change_begins() {
            for &ino in directories.iter().filter(|it| Ino(**it) != Ino::ROOT) {
                self.request_if_it_pays(ino).await;
                let mut state = self.cx.coherence.ahead.lock();
                if state.is_leased(ino) && !state.was_never_shared(ino) {
                    state.walks_through(ino, |it| self.cached_attr(it));
                }
            }
            self.request_ahead();
        } else if let Some(&ino) = directories.first() {
            let mut state = self.cx.coherence.ahead.lock();
            if Ino(ino) != Ino::ROOT && !state.is_leased(ino) {
                state.policy.changes_entry_of(ino);
            }
        }
    }

    /// Before the data or the attributes of a file with its only name in `parent` are changed.
    pub(super) fn renew_if_left_out(&self, parent: u64, ino: u64) {
        let ahead = &self.cx.coherence.ahead;
        if ahead.lock().renew_if_left_out(parent, ino, Instant::now()) {
            ahead.wake();
        }
    }

    /// Before the attributes of an inode are changed.
    pub(super) async fn before_set_attr(&self, ino: u64) {
        let known = self.cx.coherence.ahead.lock().known(ino);
        match known.or_else(|| self.cached_attr(ino)) {
            Some(attr) if attr.kind() == v1::FileKind::Directory => {
                self.before_change(&[ino]).await
            }
            Some(attr) if attr.nlink == 1 => {
                self.before_change(&[attr.parent]).await;
                self.renew_if_left_out(attr.parent, ino);
            }
            _ => {}
        }
    }

    /// Before a directory is removed. Only its holder knows that it is empty, and a removal that is
    /// not deferred costs the delegation of `parent`.
    pub(super) async fn before_rmdir(&self, parent: u64, name: &[u8]) {
        let entry = self.cx.coherence.ahead.lock().pins.get(parent, name);
        if let Some(entry) = entry.filter(|it| it.kind == v1::FileKind::Directory) {
            self.before_change(&[entry.ino]).await;
        }
    }

    /// Before names are made in these directories.
    pub(super) async fn before_create(&self, directories: &[u64]) {
        if self.cx.options.defer_names && self.change_begins() {
            for &ino in directories.iter().filter(|it| Ino(**it) != Ino::ROOT) {
                self.request_if_it_pays(ino).await;
            }
        }
    }

    pub(super) fn cached_attr(&self, ino: u64) -> Option<v1::Attr> {
        Some(self.cx.coherence.cache.attr(ino)?.0)
    }

    /// Counts a change, and returns whether the mount is busy enough to ask for directories.
    fn change_begins(&self) -> bool {
        let mut state = self.cx.coherence.ahead.lock();
        state.policy.change_begins(Instant::now()) >= self.cx.options.burst_changes
    }

    pub(super) async fn await_request(&self, ino: u64) {
        let ahead = &self.cx.coherence.ahead;
        if ahead.lock().policy.is_asked(ino) {
            let ended = ahead.until(|state| (!state.policy.is_asked(ino)).then_some(()));
            // The caller can do without it, and has a deadline of its own.
            if tokio::time::timeout(REQUEST_WAIT, ended).await.is_ok() {
                ahead.lock().policy.waited(Instant::now());
            }
        }
    }

    async fn request_if_it_pays(&self, ino: u64) {
        let ahead = &self.cx.coherence.ahead;
        // A change that overtook the request would make its listing useless.
        self.await_request(ino).await;
        if ahead.lock().is_leased(ino) || !self.cx.trusted() {
            return;
        }
        // The answer to the last change has told it.
        let Some(attr) = self.cached_attr(ino) else {
            return;
        };
        if ahead.lock().policy.asks_for(ino, attr.size, Instant::now()) {
            self.request(ino).await;
            ahead.lock().policy.waited(Instant::now());
        }
    }

    /// Requests the next directories of a walk in the background.
    fn request_ahead(&self) {
        let (ahead, cached) = (&self.cx.coherence.ahead, |it| self.cached_attr(it));
        let requests = ahead.lock().requests_ahead(Instant::now(), cached);
        for ino in requests {
            let requester = self.clone();
            self.cx.spawn_until_stop(async move {
                requester.request(ino).await;
                requester.cx.coherence.ahead.lock().requested_ahead(ino);
                requester.request_ahead();
            });
        }
    }

    async fn request(&self, ino: u64) {
        // It is rare, and would enlarge the future of every change.
        if let Err(error) = Box::pin(self.try_request(ino)).await {
            // The change meets the same trouble, and tells its program.
            tracing::debug!(ino, %error, "cannot request a directory delegation");
        }
    }

    async fn try_request(&self, ino: u64) -> FsResult<()> {
        let (ahead, cache) = (&self.cx.coherence.ahead, &self.cx.coherence.cache);
        let session = self.cx.session();
        // However this ends: unless the directory is held by then, whatever was granted goes back.
        scopeguard::defer! {
            let mut state = ahead.lock();
            if !state.is_leased(ino) {
                session.return_directory(Ino(ino));
            }
            state.policy.asked_for(ino);
            ahead.wake();
        }
        self.queue.settled(&[ino]).await?;
        let generation = cache.generation();
        let (mut pages, mut entries, mut after) = (Vec::new(), 0, 0);
        let busy = ahead.lock().policy.busy_for(Instant::now());
        let (listed, listed_at) = loop {
            let Some((page, at)) = session.hold_page_in_burst(Ino(ino), after, busy).await? else {
                return Ok(());
            };
            self.cx.keep_page(generation, ino, &page, at);
            entries += page.entries.len();
            let (next, directory) = (next_cookie(&page), page.dir);
            pages.push((page, at));
            match next {
                _ if entries > ENTRIES_MAX => return Ok(()),
                Some(next) => after = next,
                None => break (directory, at),
            }
        };
        let returned = ahead.until(|state| state.returning().is_empty().then_some(()));
        if tokio::time::timeout(RETURNS_WAIT, returned).await.is_err() {
            return Ok(());
        }
        // The listing of its parent may have shown it at a later position.
        let is_unchanged = |(attr, at): (v1::Attr, Position)| {
            at == listed_at || at > listed_at && Some(attr) == listed
        };
        // Under the lock: a recall, or the loss of the stream, is either seen here or finds the directory leased.
        let mut state = ahead.lock();
        let is_current = generation == cache.generation()
            && self.cx.trusted()
            && session.id() == self.cx.session().id()
            && session.holds_directory(Ino(ino))
            && cache.attr(ino).is_some_and(is_unchanged);
        if is_current && state.held(session.id(), pages) {
            tracing::debug!(ino, entries, "acquired a directory delegation");
            ahead.work.notify_one();
        }
        Ok(())
    }
}
