//! How directories come to be held: this mount has made them, or is busy in them ([`crate::deferral::directories::holding`]).
//!
//! A mount that defers no names holds directories, too, but only while it looks for missing names there. The kernel looks for each name
//! before it is made, and only a holder knows without asking that nobody else has just made it.

use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1;
use meta_client::Session;

use crate::cache::meta_cache::Found;
use crate::context::{Changed, next_cookie};
use crate::deferral::directories::holding::ENTRIES_MAX;
use crate::errno::FsResult;
use crate::outbox::Outbox;

/// How long a call waits for a request that it has not made. A grant may wait for a silent reader.
const REQUEST_WAIT: Duration = Duration::from_secs(2);

/// How long a new delegation waits for the return of others, during which it cannot be accepted.
const RETURNS_WAIT: Duration = Duration::from_millis(500);

impl Outbox {
    /// A directory was made in the usual way, by `session`: from here on its names are this mount's, if the lease came with it
    /// and nothing has happened in it yet.
    pub(crate) fn directory_made(&self, session: &Session, attr: &v1::Attr, made: &Changed) {
        let at = made.at;
        let (ino, ahead) = (Ino(attr.ino), &self.cx.coherence.ahead);
        let mut state = ahead.lock();
        if !session.holds_directory(ino) {
            return;
        }
        let known = self.cx.coherence.cache.attr(attr.ino);
        if known.is_none_or(|(_, known)| known != at)
            || !self.cx.is_current(made)
            || session.id() != self.cx.session().id()
        {
            session.return_directory(ino);
        } else if self.cx.options.defer_names {
            if !state.granted_on(session.id(), *attr, made.reply.terms, at) {
                session.return_directory(ino);
            }
            ahead.work.notify_one();
            ahead.wake();
        } else {
            self.undeferred.lock().insert(attr.ino, true);
        }
    }

    /// Whether nobody has made the name. In this order: with the hold, the cache has heard of all that others did.
    pub(crate) fn knows_missing(&self, parent: u64, name: &[u8]) -> bool {
        let cache = &self.cx.coherence.cache;
        self.holds_undeferred(parent) && matches!(cache.lookup(parent, name), Found::Absent(_))
    }

    /// Asking counts as use.
    fn holds_undeferred(&self, ino: u64) -> bool {
        let was_used = self.undeferred.lock().get_mut(&ino).map(|it| *it = true);
        was_used.is_some() && self.cx.session().holds_directory(Ino(ino))
    }

    /// Returns those that were not used since the last call: others would wait for them if this mount died. Also those whose names are
    /// forgotten, so that they are listed again.
    pub(crate) fn return_unused(&self) {
        let ahead = &self.cx.coherence.ahead;
        ahead.lock().give_back_unused(Instant::now());
        ahead.wake();
        let (mut held, cache) = (self.undeferred.lock(), &self.cx.coherence.cache);
        for (ino, _) in held.extract_if(|ino, used| !(take(used) && cache.is_complete(*ino))) {
            self.cx.session().return_directory(Ino(ino));
        }
    }

    /// Returns all of them, and declines those that are on their way, before a hand-off.
    pub(crate) fn return_undeferred(&self) {
        self.cx.coherence.ahead.lock().policy.cancel();
        for (ino, _) in self.undeferred.lock().drain() {
            self.cx.session().return_directory(Ino(ino));
        }
    }

    /// Before names in these directories are removed or moved, or their files are changed.
    pub(crate) async fn hold_to_defer(self: &Arc<Self>, directories: &[u64]) {
        if !self.cx.options.defer_names {
            return;
        }
        if self.change_begins() {
            for &ino in directories.iter().filter(|it| Ino(**it) != Ino::ROOT) {
                self.hold_if_it_pays(ino).await;
                let mut state = self.cx.coherence.ahead.lock();
                if state.is_leased(ino) && !state.was_never_shared(ino) {
                    state.walks_through(ino, |it| self.cached_attr(it));
                }
            }
            self.hold_ahead();
        } else if let Some(&ino) = directories.first() {
            let mut state = self.cx.coherence.ahead.lock();
            if Ino(ino) != Ino::ROOT && !state.is_leased(ino) {
                state.policy.changes_entry_of(ino);
            }
        }
    }

    /// Before the data or the attributes of a file with its only name in `parent` are changed.
    pub(crate) fn renew_if_left_out(&self, parent: u64, ino: u64) {
        let ahead = &self.cx.coherence.ahead;
        if ahead.lock().renew_if_left_out(parent, ino, Instant::now()) {
            ahead.wake();
        }
    }

    /// Before the attributes of an inode are changed.
    pub(crate) async fn hold_to_set_attr(self: &Arc<Self>, ino: u64) {
        let known = self.cx.coherence.ahead.lock().known(ino);
        match known.or_else(|| self.cached_attr(ino)) {
            Some(attr) if attr.kind() == v1::FileKind::Directory => {
                self.hold_to_defer(&[ino]).await
            }
            Some(attr) if attr.nlink == 1 => {
                self.hold_to_defer(&[attr.parent]).await;
                self.renew_if_left_out(attr.parent, ino);
            }
            _ => {}
        }
    }

    /// Before a directory is removed. Only its holder knows that it is empty, and a removal that is
    /// not deferred costs the delegation of `parent`.
    pub(crate) async fn hold_to_remove(self: &Arc<Self>, parent: u64, name: &[u8]) {
        let entry = self.cx.coherence.ahead.lock().pins.get(parent, name);
        if let Some(entry) = entry.filter(|it| it.kind == v1::FileKind::Directory) {
            self.hold_to_defer(&[entry.ino]).await;
        }
    }

    /// Before names are made in these directories.
    pub(crate) async fn hold_if_busy(&self, directories: &[u64]) {
        if self.change_begins() {
            for &ino in directories.iter().filter(|it| Ino(**it) != Ino::ROOT) {
                self.hold_if_it_pays(ino).await;
            }
        }
    }

    /// A program begins to list a directory. A delegation that is on its way brings the listing.
    pub(crate) async fn listing_begins(&self, ino: u64) {
        let ahead = &self.cx.coherence.ahead;
        ahead.lock().policy.tree.listed(ino, Instant::now());
        self.await_request(ino).await;
    }

    pub(crate) fn cached_attr(&self, ino: u64) -> Option<v1::Attr> {
        Some(self.cx.coherence.cache.attr(ino)?.0)
    }

    /// Counts a change, and returns whether the mount is busy enough to ask for directories.
    fn change_begins(&self) -> bool {
        let mut state = self.cx.coherence.ahead.lock();
        state.policy.change_begins(Instant::now()) >= self.cx.options.burst_changes
    }

    async fn await_request(&self, ino: u64) {
        let ahead = &self.cx.coherence.ahead;
        if ahead.lock().policy.is_asked(ino) {
            let ended = ahead.until(|state| (!state.policy.is_asked(ino)).then_some(()));
            // The caller can do without it, and has a deadline of its own.
            if tokio::time::timeout(REQUEST_WAIT, ended).await.is_ok() {
                ahead.lock().policy.waited(Instant::now());
            }
        }
    }

    async fn hold_if_it_pays(&self, ino: u64) {
        let ahead = &self.cx.coherence.ahead;
        // A change that overtook the request would make its listing useless.
        self.await_request(ino).await;
        if ahead.lock().is_leased(ino) || self.holds_undeferred(ino) || !self.cx.trusted() {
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
    fn hold_ahead(self: &Arc<Self>) {
        let (ahead, cached) = (&self.cx.coherence.ahead, |it| self.cached_attr(it));
        let requests = ahead.lock().requests_ahead(Instant::now(), cached);
        for ino in requests {
            let outbox = self.clone();
            self.cx.spawn_until_stop(async move {
                outbox.request(ino).await;
                outbox.cx.coherence.ahead.lock().requested_ahead(ino);
                outbox.hold_ahead();
            });
        }
    }

    async fn request(&self, ino: u64) {
        // It is rare, and would enlarge the future of every change.
        if let Err(error) = Box::pin(self.hold_directory(ino)).await {
            // The change meets the same trouble, and tells its program.
            tracing::debug!(ino, %error, "cannot request a directory delegation");
        }
    }

    async fn hold_directory(&self, ino: u64) -> FsResult<()> {
        let (ahead, cache) = (&self.cx.coherence.ahead, &self.cx.coherence.cache);
        let session = self.cx.session();
        self.undeferred.lock().remove(&ino);
        // However this ends: unless the directory is held by then, whatever was granted goes back.
        scopeguard::defer! {
            let mut state = ahead.lock();
            if !state.is_leased(ino) && !self.holds_undeferred(ino) {
                session.return_directory(Ino(ino));
            }
            state.policy.asked_for(ino);
            ahead.wake();
        }
        self.settled(&[ino]).await?;
        let (generation, listing) = (cache.generation(), cache.listing(ino));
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
        if is_current && !self.cx.options.defer_names {
            cache.listed(generation, ino, listing);
            self.undeferred.lock().insert(ino, true);
        } else if is_current && state.held(session.id(), pages) {
            tracing::debug!(ino, entries, "acquired a directory delegation");
            ahead.work.notify_one();
        }
        Ok(())
    }
}
