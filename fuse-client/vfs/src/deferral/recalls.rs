//! Returns delegated directories, because other clients want them or this mount is done there.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join};
use heliofs_proto::ids::Ino;
use heliofs_proto::tick::Ticks;
use meta_client::Recalled;

use super::Deferral;
use super::queue::turn::QueueHandle;
use crate::context::Context;

/// How often open files are reported, and unused delegations returned.
const REPORT_EVERY: Duration = Duration::from_secs(1);

impl Deferral {
    /// Takes the directories out of `recalls`, and begins to return them.
    pub(crate) fn take_recalls(&self, recalls: &mut Vec<Recalled>) {
        let directories = &self.cx.coherence.ahead;
        let (session, mut state) = (self.cx.newest_session(), directories.lock());
        let is_directory =
            |it: &mut Recalled| state.is_leased(it.ino) || session.owes_directory(Ino(it.ino));
        let taken: Vec<_> = recalls.extract_if(.., is_directory).collect();
        taken.iter().for_each(|it| state.recalled(*it));
        state.give_back_idle_below(&taken.iter().map(|it| it.ino).collect(), Instant::now());
        directories.wake();
    }
}

/// Returns the wanted directories, and never ends. Nothing is deferred meanwhile, so the queue
/// drains. `uncover` protects the files that have had no other delegation than their directory's.
pub(super) async fn run_returns(
    queue: QueueHandle,
    uncover: impl Fn(Vec<Recalled>) -> BoxFuture<'static, ()>,
) {
    let (cx, directories) = (&queue.cx, &queue.cx.coherence.ahead);
    loop {
        let wanted = directories.until(|state| {
            let wanted = state.returning();
            (!wanted.is_empty()).then(|| (wanted.clone(), state.mark()))
        });
        let (wanted, last) = wanted.await;
        join(queue.drained_up_to(last), report_opens(cx, |_, _| true)).await;
        let inos: Vec<u64> = wanted.iter().map(|it| it.ino).collect();
        let uncovered = uncover(cx.session().recall_covered());
        {
            let mut state = directories.lock();
            state.policy.proposing(&inos);
            wanted.iter().for_each(|recall| state.returned(*recall));
        }
        directories.wake();
        let cx = cx.clone();
        queue.cx.spawn_until_stop(async move {
            uncovered.await;
            let session = cx.newest_session();
            for recall in wanted {
                session.return_directory(Ino(recall.ino));
                session.return_lease(recall);
            }
            // An earlier request could get a grant that would be returned with these.
            cx.coherence.ahead.lock().policy.proposed(&inos);
        });
    }
}

/// Reports the files that stay open, and returns unused directories. It never ends.
pub(super) async fn run_reports(cx: Arc<Context>) {
    let (mut tick, mut began) = (Ticks::new(REPORT_EVERY), Instant::now());
    loop {
        tick.tick().await;
        cx.coherence.ahead.lock().give_back_unused(Instant::now());
        cx.coherence.ahead.wake();
        // A partitioned mount loses its directories to other clients, who may remove what it reads.
        match cx.session().tell_opens(|_, since| since < began).await {
            Ok(()) => began = Instant::now(),
            Err(error) => tracing::debug!(%error, "cannot report open files to the cluster yet"),
        }
    }
}

/// Reports files that were opened under the delegation of their directory, however long that takes.
pub(super) async fn report_opens(cx: &Context, which: impl Fn(Ino, Instant) -> bool) {
    while let Err(error) = cx.session().tell_opens(&which).await {
        tracing::warn!(%error, "cannot report open files to the cluster yet");
    }
}
