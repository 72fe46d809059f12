//! Lets a session wait for its [time slice](crate::slices), and hands the delegation over.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::OptionFuture;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, request::Body};
use meta_core::query::{self, deferring};
use meta_core::{Corruption, View};
use tokio::time::{sleep_until, timeout};

use super::holds::Wanted;
use super::round::{Round, Wishes};
use super::{Done, SessionStream, all_returned, weight};
use crate::slices::Next;
use crate::{Failed, reads};

/// A longer wait means that the holder is in trouble. The client then sends an ordinary request.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// A session's place in the queue of a directory.
struct Place<'a> {
    stream: &'a SessionStream,
    ino: u64,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let SessionStream {
            volume, session, ..
        } = self.stream;
        volume.soft().slices.leave(self.ino, *session);
    }
}

impl SessionStream {
    /// Responds to a `ReadDir` with `time_slice`.
    pub(super) async fn time_slice(
        self: Arc<Self>,
        id: u64,
        ask: v1::ReadDir,
        wishes: Wishes,
    ) -> Result<Done, Failed> {
        if let Some(place) = self.join(ask.ino)?
            && let Ok(waited) = timeout(WAIT_MAX, place.wait()).await
            && let Some(wanted) = waited?
        {
            let mut round = Round {
                wanted: Some(wanted),
                ..Round::default()
            };
            round.add(id, Body::ReadDir(ask), None, wishes);
            let done = Arc::clone(&self).round(round).await;
            let slices = &mut self.volume.soft().slices;
            slices.granted(ask.ino, self.session, Instant::now());
            return done;
        }
        self.respond(id, v1::Response::default());
        Ok(Done::Answered(weight(&Body::ReadDir(ask))))
    }

    /// Queues the session, if the directory can be delegated to it at all.
    fn join(&self, ino: u64) -> Result<Option<Place<'_>>, Corruption> {
        let volume = &self.volume;
        let may_defer = |view: &&dyn View| deferring::may_defer_on_terms(view, volume.id, Ino(ino));
        let is_queued = Ino(ino) != Ino::ROOT
            && self.fence_admits(true)?
            && self.leader.records().snapshot_view(may_defer)?
            && volume.soft().join_slices(self.session, ino, Instant::now());
        Ok(is_queued.then(|| Place { stream: self, ino }))
    }
}

impl Place<'_> {
    /// Waits until the previous holder has returned the directory. `None` denies the slice.
    async fn wait(&self) -> Result<Option<Wanted>, Failed> {
        let SessionStream {
            leader,
            volume,
            session,
            outbox,
            ..
        } = self.stream;
        loop {
            let next = volume.soft().next_slice(*session, self.ino, Instant::now());
            let (woken, until) = match next {
                Next::Begin => break,
                Next::Deny => return Ok(None),
                Next::Wait(woken, until) => (woken, until.map(|at| sleep_until(at.into()))),
            };
            tokio::select! {
                biased;
                woken = all_returned(vec![woken], outbox) => woken?,
                Some(()) = OptionFuture::from(until) => {}
            }
        }
        let (holds, at) = leader.records().snapshot_view(|view| {
            let holds = query::holds(view, volume.id, Ino(self.ino))?;
            Ok::<_, Corruption>((holds, reads::position(view, volume.id)?))
        })?;
        let holds = holds.into_iter().flatten();
        let others: Vec<v1::Grant> = holds.filter(|it| it.session != *session).collect();
        let mut wanted = Wanted::new(volume, *session);
        all_returned(wanted.recall(&others, at.unwrap_or_default()), outbox).await?;
        Ok(Some(wanted))
    }
}
