//! Lists directories ahead of a program that walks a tree, such as `find`, `du` or `rsync`.
//!
//! The listings wait under their read leases. [`Walk`] decides which ones to request.

mod predict;

use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind};
use tokio_util::sync::DropGuard;

pub(super) use self::predict::Walk;
use self::predict::{Found, Request, Subdirectory};
use super::Names;
use super::dir::PAGE_MIN;
use crate::errno::FsResult;

impl Names {
    /// A program begins to list `ino`. Returns once a listing of it that is under way has arrived.
    pub(super) async fn enter_directory(self: &Arc<Self>, ino: u64) {
        let (listed, requests) = self.walk.lock().enter(ino, Instant::now());
        self.begin_listings(requests);
        if let Some(listed) = listed {
            listed.cancelled().await;
        }
    }

    /// Lists ahead below a page of `ino` that a program is given.
    pub(super) fn list_ahead(self: &Arc<Self>, ino: u64, page: &v1::DirPage) {
        self.list_below(ino, page, Found::ByProgram);
    }

    fn list_below(self: &Arc<Self>, ino: u64, page: &v1::DirPage, found: Found) {
        let directories = self.subdirectories(page);
        let requests = self.walk.lock().found(ino, directories, found);
        self.begin_listings(requests);
    }

    /// The directories in a page that nobody has a delegation of.
    fn subdirectories(&self, page: &v1::DirPage) -> Vec<Subdirectory> {
        // An entry has attributes only if no other mount has its delegation, whatever `held` says.
        let session = self.cx.session();
        let is_free = |attr: v1::Attr| {
            attr.kind() == FileKind::Directory
                && !session.holds_directory(Ino(attr.ino))
                && !self.cx.coherence.local(attr.ino).is_requested
        };
        let free = page
            .entries
            .iter()
            .filter(|it| it.attr.is_some_and(is_free));
        free.map(|&v1::DirEntry { ino, cookie, .. }| Subdirectory { ino, cookie })
            .collect()
    }

    fn begin_listings(self: &Arc<Self>, requests: Vec<Request>) {
        for Request { ino, recalls, done } in requests {
            let (names, done) = (self.clone(), done.drop_guard());
            self.cx.spawn_until_stop(async move {
                // The program meets the same error if it lists the directory.
                if let Err(error) = names.lease_listing(ino, recalls, done).await {
                    tracing::debug!(ino, ?error, "cannot list a directory ahead");
                }
            });
        }
    }

    async fn lease_listing(
        self: &Arc<Self>,
        ino: u64,
        recalls: bool,
        done: DropGuard,
    ) -> FsResult<()> {
        let (generation, session) = (self.cx.generation(), self.cx.session());
        if session.list_leased(Ino(ino), 0, 1).is_some() {
            return Ok(());
        }
        let (mut page, at) = session.list_and_lease(Ino(ino), 0, PAGE_MIN, true).await?;
        self.cx.keep_page(generation, ino, &page, at);
        self.expect_opens(ino, 0, &page);
        self.list_below(ino, &page, Found::Ahead);
        // A program that only needs the names must not wait for a slow writer.
        drop(done);
        if recalls && page.entries.iter().any(|entry| entry.attr.is_none()) {
            self.ask_writers(&mut page).await?;
            self.cx.keep_page(generation, ino, &page, at);
        }
        Ok(())
    }
}
