//! Asks for the leases of directories in which this mount is busy. When is [`crate::outbox::ahead::holding`]'s matter.

use std::time::Instant;

use heliofs_proto::ids::Ino;

use super::Outbox;
use super::ahead::holding::ENTRIES_MAX;
use crate::context::next_cookie;
use crate::errno::FsResult;

impl Outbox {
    /// Before names in these directories are changed, or their files opened for writing.
    pub(crate) async fn hold_if_busy(&self, directories: &[u64]) {
        let (ahead, now) = (&self.cx.coherence.ahead, Instant::now());
        if ahead.lock().wishes.change_begins(now) < self.cx.options.burst_changes {
            return;
        }
        for &ino in directories {
            if ahead.lock().is_leased(ino) || !self.cx.trusted() {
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
                tracing::debug!(ino, %error, "a directory could not be asked for");
            }
        }
    }

    async fn hold_directory(&self, ino: u64) -> FsResult<()> {
        let (ahead, cache) = (&self.cx.coherence.ahead, &self.cx.coherence.cache);
        let session = self.cx.session();
        // However this ends: unless the directory is held by then, whatever was granted goes back.
        scopeguard::defer! {
            let mut state = ahead.lock();
            if !state.is_leased(ino) {
                session.return_directory(Ino(ino));
            }
            state.wishes.asked_for(ino);
        }
        self.settled(&[ino]).await?;
        let generation = cache.generation();
        let (mut pages, mut entries, mut after) = (Vec::new(), 0, 0);
        let listed_at = loop {
            let Some((page, at)) = session.hold_page(Ino(ino), after).await? else {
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
        if is_current && state.held(session.id(), pages) {
            tracing::debug!(ino, entries, "a directory is private again");
            ahead.work.notify_one();
        }
        Ok(())
    }
}
