//! Asks for the leases of directories in which this mount is busy. When is [`crate::outbox::ahead::holding`]'s matter.

use std::time::Instant;

use heliofs_proto::ids::Ino;
use meta_client::Session;

use super::Outbox;
use super::ahead::holding::ENTRIES_MAX;
use crate::context::next_cookie;
use crate::errno::FsResult;

/// A directory is being asked for while this lives. Unless it is held by then, whatever was granted goes back.
struct Asking<'a> {
    outbox: &'a Outbox,
    session: Session,
    ino: u64,
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        let mut state = self.outbox.cx.coherence.ahead.lock();
        if !state.is_leased(self.ino) {
            self.session.return_directory(Ino(self.ino));
        }
        state.wishes.asked_for(self.ino);
    }
}

/// A command that names these directories goes the usual way while this lives.
#[must_use]
pub(crate) struct Proposing<'a>(&'a Outbox, Vec<u64>);

impl<'a> Proposing<'a> {
    pub(super) fn new(outbox: &'a Outbox, directories: Vec<u64>) -> Self {
        let ahead = &outbox.cx.coherence.ahead;
        ahead.lock().wishes.proposing(&directories);
        Self(outbox, directories)
    }
}

impl Drop for Proposing<'_> {
    fn drop(&mut self) {
        self.0.cx.coherence.ahead.lock().wishes.proposed(&self.1);
    }
}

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
            let asking = Asking {
                outbox: self,
                session: self.cx.session(),
                ino,
            };
            if let Err(error) = self.hold_directory(&asking.session, ino).await {
                // The change meets the same trouble, and tells its program.
                tracing::debug!(ino, %error, "a directory could not be asked for");
            }
        }
    }

    async fn hold_directory(&self, session: &Session, ino: u64) -> FsResult<()> {
        self.settled(&[ino]).await?;
        let (ahead, cache) = (&self.cx.coherence.ahead, &self.cx.coherence.cache);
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
