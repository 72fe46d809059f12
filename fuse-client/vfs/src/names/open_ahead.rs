//! Requests the read leases of files ahead of a program that reads a tree, such as `grep -r`.
//!
//! [`Plan`] decides which ones. The session keeps the responses like those of earlier opens, so a
//! wrong prediction costs a request and cannot make an open stale.

mod plan;

use std::time::Instant;

use futures::future::join_all;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1::{self, FileKind};
use meta_client::Session;

pub(super) use self::plan::Plan;
use self::plan::Request;
use super::Names;

impl Names {
    /// Remembers the files in the page of `directory` that follows the cookie `after`.
    pub(super) fn expect_opens(&self, directory: u64, after: u64, page: &v1::DirPage) {
        let files = page.entries.iter().filter(|it| it.kind() == FileKind::File);
        let files = files.map(|it| it.ino).collect();
        self.open_plan.lock().listed(directory, after, files);
    }

    /// Like [`Session::open_leased`], but waits for a lease that is on its way, and requests those
    /// of the next files with up to `extents_max` extents each.
    pub(crate) async fn open_leased(
        &self,
        session: &Session,
        ino: u64,
        extents_max: u32,
    ) -> Option<(v1::Opened, Position)> {
        let requested = self.open_plan.lock().requested(ino);
        if let Some(done) = &requested {
            done.cancelled().await;
        }
        let leased = session.open_leased(Ino(ino));
        if leased.is_some() && requested.is_none() {
            return leased;
        }
        let (now, is_wanted) = (Instant::now(), |ino| self.may_open_ahead(session, ino));
        let requests = if leased.is_some() {
            self.open_plan.lock().hit(ino, now, is_wanted)
        } else {
            let parent = self.cx.coherence.cache.attr(ino)?.0.parent;
            self.open_plan.lock().missed(parent, ino, now, is_wanted)
        };
        self.request_leases(session, requests, extents_max);
        leased
    }

    /// Whether the file has neither a read lease nor a write delegation. When another mount gets
    /// the delegation of a file or directory, its attributes leave the cache until that has ended.
    /// The leader declines a request that crosses the grant.
    fn may_open_ahead(&self, session: &Session, ino: u64) -> bool {
        let undelegated = |ino| {
            let cached = self.cx.coherence.cache.attr(ino);
            cached.filter(|_| !session.owes_write_lease(Ino(ino)))
        };
        let is_covered = self.cx.coherence.local(ino).is_unopened;
        session.lacks_read_lease(Ino(ino))
            && undelegated(ino)
                .is_some_and(|(attr, _)| is_covered || undelegated(attr.parent).is_some())
    }

    fn request_leases(&self, session: &Session, batch: Vec<Request>, extents_max: u32) {
        if batch.is_empty() {
            return;
        }
        let lease = |Request { ino, done }| {
            let (session, done) = (session.clone(), done.drop_guard());
            async move {
                let leased = session.lease_file(Ino(ino), extents_max).await;
                drop(done);
                // Without a lease, an open of the file sends its own request.
                leased
                    .inspect_err(|error| tracing::debug!(ino, %error, "cannot open a file ahead"))
                    .ok()
            }
        };
        let leases: Vec<_> = batch.into_iter().map(lease).collect();
        let reader = self.data.reader.clone();
        // A program that only opens files needs none of their data.
        let is_reading = reader.take_has_read();
        self.cx.spawn_until_stop(async move {
            let files = join_all(leases).await;
            if is_reading {
                reader.prefetch_small_files(files.iter().flatten());
            }
        });
    }
}
