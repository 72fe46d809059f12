//! Takes a directory and its files out of other clients' caches before its holder may change them.

use std::time::Instant;

use heliofs_proto::v1::{self, FileKind, response::Body};

use super::VolumeState;
use crate::grants::Cached;
use crate::interest::Effects;

impl VolumeState {
    /// Recalls the read leases and invalidates the attributes of the files that a page of a
    /// delegated `directory` covers. The page must wait for the returned future, which ends when no
    /// other client goes by the directory's names, or by its permissions or those of these files.
    pub(crate) fn cover(
        &mut self,
        (holder, directory): (u64, u64),
        page: &mut v1::DirPage,
        now: Instant,
    ) -> impl Future<Output = ()> + Send + use<> {
        page.covers_attributes = true;
        let post = self.sessions.post(self.seen, now);
        for entry in &page.entries {
            if entry.held && entry.kind() == FileKind::File {
                self.grants.cover(entry.ino, holder, post);
            }
        }
        let is_covered = |it: &&v1::DirEntry| it.held && it.kind() != FileKind::Directory;
        let files = Effects::covered(page.entries.iter().filter(is_covered).map(|it| it.ino));
        self.grants.outdate(holder, &files, &[], post);
        let mut outdated = vec![Cached::Names(directory), Cached::Permissions(directory)];
        outdated.extend(files.inos().map(Cached::Permissions));
        self.ask_to_confirm(holder, Some(outdated.as_slice()), now)
            .passed()
    }
}

/// The files of `directory` whose attributes a client may cache from a response.
pub(super) fn files_in(directory: u64, body: Option<&Body>) -> Vec<u64> {
    let attrs: Vec<&v1::Attr> = match body {
        Some(Body::Attr(attr)) => vec![attr],
        Some(Body::Opened(opened)) => opened.attr.iter().collect(),
        Some(Body::Extents(page)) => page.attr.iter().collect(),
        Some(Body::Walk(walk)) => walk.attrs.iter().collect(),
        Some(Body::Found(found)) => found.attrs.iter().collect(),
        Some(Body::DirPage(page)) if page.dir.is_some_and(|it| it.ino == directory) => page
            .entries
            .iter()
            .filter_map(|it| it.attr.as_ref())
            .collect(),
        _ => Vec::new(),
    };
    let is_inside = |it: &&v1::Attr| it.parent == directory && it.kind() != FileKind::Directory;
    attrs
        .into_iter()
        .filter(is_inside)
        .map(|it| it.ino)
        .collect()
}
