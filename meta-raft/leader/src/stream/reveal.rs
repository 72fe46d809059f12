//! Sends the responses of reads, but shows no change that a reader with a lease may still miss.

use std::time::Instant;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{FsError, request::Body, response};

use super::SessionStream;
use super::holds::depends_on;
use super::round::Read;
use crate::Failed;
use crate::grants::Barrier;
use crate::reads::Answer;
use crate::volume_state::VolumeState;

impl SessionStream {
    /// Sends answers that were read at `position`. Returns the futures that send those which have
    /// to wait for other clients. `is_shared` says whether they were checked for delegations.
    pub(super) async fn reveal(
        &self,
        mut ready: Vec<(Read, Answer)>,
        position: Position,
        is_shared: bool,
    ) -> Result<Vec<impl Future<Output = ()> + Send + '_>, Failed> {
        let volume = &self.volume;
        // The records show a command before its leases are recalled.
        volume.until_seen(position).await;
        let mut barriers = Vec::with_capacity(ready.len());
        {
            let (mut soft, now) = (volume.soft(), Instant::now());
            // A holder may have attached just before the view was taken.
            let is_checked = is_shared || !soft.has_other_holders(self.session);
            for (read, answer) in &mut ready {
                answer.response.read_lease = is_checked && may_be_reused(read, answer);
                let is_delegated = answer.response.write_lease != 0;
                let covered = match (&read.body, &mut answer.response.body) {
                    (Body::ReadDir(ask), Some(response::Body::DirPage(page))) if is_delegated => {
                        Some(soft.cover((self.session, ask.ino), page, now))
                    }
                    _ => None,
                };
                barriers.push((self.barrier(&soft, read, answer, now), covered));
            }
        }
        let by_id = ready.into_iter().map(|(read, answer)| (read.id, answer));
        let mut answers: Vec<_> = by_id.collect();
        let records = self.leader.records();
        records.tell_elsewhere(volume.id, &mut answers)?;
        let (mut prompt, mut delayed) = (Vec::with_capacity(answers.len()), Vec::new());
        for (answer, (barrier, covered)) in answers.into_iter().zip(barriers) {
            if barrier.is_empty() && covered.is_none() {
                prompt.push(answer);
                continue;
            }
            delayed.push(async move {
                if let Some(covered) = covered {
                    covered.await;
                }
                barrier.passed().await;
                volume.tell(self.stream, position, vec![answer]).await;
            });
        }
        volume.tell(self.stream, position, prompt).await;
        Ok(delayed)
    }

    fn barrier(&self, soft: &VolumeState, read: &Read, answer: &Answer, now: Instant) -> Barrier {
        if !soft.grants.is_blocking() {
            return Barrier::default();
        }
        let named = depends_on(&read.body, answer).into_iter().map(|it| it.0);
        let inos = named.chain(answer.told.iter().map(|told| told.ino));
        soft.grants.before_showing(self.session, inos, now)
    }
}

/// Whether the client wants a lease, and the answer is of a kind that stays true under one.
fn may_be_reused(read: &Read, answer: &Answer) -> bool {
    let error = answer.response.error();
    // Such a read of a file may have passed its delegation holder.
    let is_whole = error == FsError::None && !read.wishes.accepts_unflushed;
    read.wishes.wants_read_lease
        && match &read.body {
            Body::Open(open) => is_whole && !open.write,
            Body::GetExtents(ask) => is_whole && ask.offset == 0,
            Body::ReadDir(ask) => error == FsError::None && !ask.hold,
            Body::Lookup(_) => error == FsError::NotFound,
            _ => false,
        }
}
