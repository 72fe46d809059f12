//! Asks for the leases of directories in which this mount is busy. When is [`crate::ahead::holding`]'s matter.

use std::time::Instant;

use heliofs_proto::ids::Ino;
use meta_client::Session;

use super::Fs;
use crate::ahead::holding::ENTRIES_MAX;
use crate::errno::FsResult;

/// A directory is being asked for while this lives. Unless it is held by then, whatever was granted goes back.
struct Asking<'a> {
    fs: &'a Fs,
    session: Session,
    ino: u64,
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        let mut state = self.fs.coherence.ahead.lock();
        if !state.is_leased(self.ino) {
            self.session.return_directory(Ino(self.ino));
        }
        state.wishes.asked_for(self.ino);
    }
}

/// A command that names these directories goes the usual way while this lives.
#[must_use]
pub(super) struct Proposing<'a>(&'a Fs, Vec<u64>);

impl<'a> Proposing<'a> {
    pub(super) fn new(fs: &'a Fs, directories: Vec<u64>) -> Self {
        fs.coherence.ahead.lock().wishes.proposing(&directories);
        Self(fs, directories)
    }
}

impl Drop for Proposing<'_> {
    fn drop(&mut self) {
        self.0.coherence.ahead.lock().wishes.proposed(&self.1);
    }
}

impl Fs {
    /// Before names in these directories are changed.
    pub(super) async fn hold_if_busy(&self, directories: &[u64]) {
        let (ahead, now) = (&self.coherence.ahead, Instant::now());
        if ahead.lock().wishes.change_begins(now) < self.options.burst_changes {
            return;
        }
        for &ino in directories {
            if ahead.lock().is_leased(ino) || !self.trusted() {
                continue;
            }
            // The answer to the last change has told it.
            let Some((attr, _)) = self.coherence.cache.attr(ino) else {
                continue;
            };
            if !ahead.lock().wishes.asks_for(ino, attr.size, now) {
                continue;
            }
            let asking = Asking {
                fs: self,
                session: self.session(),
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
        let (ahead, cache) = (&self.coherence.ahead, &self.coherence.cache);
        let generation = cache.generation();
        let (mut pages, mut entries, mut after) = (Vec::new(), 0, 0);
        let listed_at = loop {
            let Some((page, at)) = session.hold_page(Ino(ino), after).await? else {
                return Ok(());
            };
            self.keep_page(generation, ino, &page, at);
            entries += page.entries.len();
            let next = page
                .entries
                .last()
                .filter(|_| !page.end)
                .map(|last| last.cookie);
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
            && self.trusted()
            && session.id() == self.session().id()
            && session.holds_directory(Ino(ino))
            && cache.attr(ino).is_some_and(|(_, at)| at == listed_at);
        if is_current && state.held(session.id(), pages) {
            tracing::debug!(ino, entries, "a directory is private again");
            ahead.work.notify_one();
        }
        Ok(())
    }
}
