//! How directories come to be held: this mount has made them, or is busy in them ([`crate::deferred::ahead::holding`]).
//!
//! A mount that defers no names holds directories, too, but only while it looks for missing names there. The kernel looks for each name
//! before it is made, and only a holder knows without asking that nobody else has just made it.

use std::mem::take;
use std::time::Instant;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1;
use meta_client::Session;

use super::Outbox;
use crate::context::{Changed, next_cookie};
use crate::deferred::ahead::holding::ENTRIES_MAX;
use crate::errno::FsResult;
use crate::meta_cache::Found;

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
        if known.is_none_or(|(_, known)| known != at) || session.id() != self.cx.session().id() {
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
        let (mut held, cache) = (self.undeferred.lock(), &self.cx.coherence.cache);
        for (ino, _) in held.extract_if(|ino, used| !(take(used) && cache.is_complete(*ino))) {
            self.cx.session().return_directory(Ino(ino));
        }
    }

    /// Returns all of them, before a hand-off.
    pub(crate) fn return_undeferred(&self) {
        for (ino, _) in self.undeferred.lock().drain() {
            self.cx.session().return_directory(Ino(ino));
        }
    }

    /// Before names in these directories are removed or moved, or their files opened for writing.
    pub(crate) async fn hold_to_defer(&self, directories: &[u64]) {
        if self.cx.options.defer_names {
            self.hold_if_busy(directories).await;
        }
    }

    /// Before names are made in these directories.
    pub(crate) async fn hold_if_busy(&self, directories: &[u64]) {
        let (ahead, now) = (&self.cx.coherence.ahead, Instant::now());
        if ahead.lock().wishes.change_begins(now) < self.cx.options.burst_changes {
            return;
        }
        for &ino in directories {
            if ahead.lock().is_leased(ino) || self.holds_undeferred(ino) || !self.cx.trusted() {
                continue;
            }
            // The answer to the last change has told it.
            let Some((attr, _)) = self.cx.coherence.cache.attr(ino) else {
                continue;
            };
            if !ahead.lock().wishes.asks_for(ino, attr.size, now) {
                continue;
            }
            if let Err(error) = self.hold_directory(ino).await {
                // The change meets the same trouble, and tells its program.
                tracing::debug!(ino, %error, "cannot request a directory delegation");
            }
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
            state.wishes.asked_for(ino);
        }
        self.settled(&[ino]).await?;
        let (generation, listing) = (cache.generation(), cache.listing(ino));
        let (mut pages, mut entries, mut after) = (Vec::new(), 0, 0);
        let listed_at = loop {
            let Some((page, at)) = session.hold_page_on_terms(Ino(ino), after).await? else {
                return Ok(());
            };
            self.cx.keep_page(generation, ino, &page, at);
            entries += page.entries.len();
            let next = next_cookie(&page);
            pages.push((page, at));
            match next {
                _ if entries > ENTRIES_MAX => return Ok(()),
                Some(next) => after = next,
                None => break at,
            }
        };
        // Under the lock: a recall, or the loss of the stream, is either seen here or finds the directory leased.
        let mut state = ahead.lock();
        let is_current = generation == cache.generation()
            && self.cx.trusted()
            && session.id() == self.cx.session().id()
            && session.holds_directory(Ino(ino))
            && cache.attr(ino).is_some_and(|(_, at)| at == listed_at);
        if is_current && !self.cx.options.defer_names {
            cache.listed(generation, ino, listing);
            self.undeferred.lock().insert(ino, true);
        } else if is_current && state.held(session.id(), pages) {
            tracing::debug!(ino, entries, "acquired a directory delegation");
            ahead.work.notify_one();
            ahead.wake();
        }
        Ok(())
    }
}
