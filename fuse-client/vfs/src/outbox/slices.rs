//! Waits for [time slices](crate::deferred::ahead::slices) of a directory's delegation.

use std::time::{Duration, Instant};

use heliofs_proto::ids::{Ino, Position};
use meta_client::Session;
use tokio::time::timeout;

use super::Outbox;
use crate::context::next_cookie;
use crate::deferred::ahead::holding::Ask;
use crate::deferred::ahead::{Plan, State};
use crate::errno::FsResult;

/// The leader responds within a second. After this time the operation goes on without a slice.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The entries of each further page, if the grant's page does not reach the end.
const PAGE_ENTRIES: u32 = 2048;

impl Outbox {
    /// Like [`Outbox::ahead`], for an operation on `directory`. If the mount is taking turns there,
    /// this waits for its next slice, because a request would cut that of another mount short.
    pub(crate) async fn ahead_in<T>(
        &self,
        directory: u64,
        mut plan: impl FnMut(&mut State) -> Plan<T>,
    ) -> FsResult<Option<(T, Position)>> {
        loop {
            let mut was_leased = false;
            let answer = self.ahead(|state| {
                let planned = plan(state);
                was_leased = matches!(planned, Plan::Usual) && state.is_leased(directory);
                planned
            });
            let answer = answer.await?;
            if answer.is_some() || was_leased || !self.wants_slice(directory) {
                return Ok(answer);
            }
            let taken = timeout(WAIT_MAX, self.take_slice(directory));
            match Box::pin(taken).await {
                Ok(true) => {}
                Ok(false) => return Ok(None),
                Err(_) => {
                    // The previous slice may be unable to go back, and each operation would wait.
                    let slices = &mut self.cx.coherence.ahead.lock().slices;
                    slices.asked(directory, false, WAIT_MAX, Instant::now());
                    return Ok(None);
                }
            }
        }
    }

    fn wants_slice(&self, ino: u64) -> bool {
        let state = self.cx.coherence.ahead.lock();
        state.slices.is_wanted(ino, Instant::now()) && self.cx.trusted()
    }

    /// Returns whether the directory is delegated afterwards.
    async fn take_slice(&self, ino: u64) -> bool {
        let (ahead, began) = (&self.cx.coherence.ahead, Instant::now());
        let known = ahead.until(|state| match state.is_leased(ino) {
            true => Some(Some(true)),
            false if !state.slices.is_wanted(ino, began) => Some(Some(false)),
            false => match state.wishes.ask(ino) {
                Ask::Begun => Some(None),
                Ask::Later => None,
                Ask::Impossible => Some(Some(false)),
            },
        });
        if let Some(is_delegated) = known.await {
            return is_delegated;
        }
        let session = self.cx.session();
        // However this ends, a grant that is not in use goes back.
        let mut is_granted = scopeguard::guard(false, |is_granted| {
            if !is_granted {
                session.return_directory(Ino(ino));
            }
            ahead.lock().wishes.asked_for(ino);
            ahead.wake();
        });
        match self.request_slice(&session, ino).await {
            Ok(granted) => *is_granted = granted,
            // The operation meets the same trouble, and tells its program.
            Err(error) => tracing::debug!(ino, %error, "cannot request a time slice"),
        }
        let (now, slices) = (Instant::now(), &mut ahead.lock().slices);
        slices.asked(ino, *is_granted, now - began, now);
        *is_granted
    }

    async fn request_slice(&self, session: &Session, ino: u64) -> FsResult<bool> {
        let (ahead, cache) = (&self.cx.coherence.ahead, &self.cx.coherence.cache);
        self.settled(&[ino]).await?;
        let generation = cache.generation();
        let listed = ahead.lock().slices.listed(ino, generation);
        let Some((mut page, granted)) = session.time_slice(Ino(ino), listed).await? else {
            return Ok(false);
        };
        let (terms, mut at) = (page.terms, granted);
        loop {
            if !(ahead.lock().slices).add_page(ino, (&page, granted), Instant::now()) {
                return Ok(false);
            }
            let Some(after) = next_cookie(&page) else {
                break;
            };
            let next = session.read_dir(Ino(ino), after, PAGE_ENTRIES, false);
            (page, at) = next.await?;
        }
        let Some(attr) = page.dir else {
            return Ok(false);
        };
        self.cx.saw(generation, &attr, at);
        // Nothing can be deferred until then anyway. Most returns take one commit.
        let is_granted = ahead.until(|state| {
            let is_current = || self.is_current(session, ino, (generation, at));
            let is_frozen = !state.returning().is_empty();
            (!is_frozen)
                .then(|| is_current() && state.slice_begins(session.id(), (attr, terms), at))
        });
        let is_granted = is_granted.await;
        if is_granted {
            self.cx.metrics.time_slices.inc();
            ahead.work.notify_one();
        }
        Ok(is_granted)
    }
}
