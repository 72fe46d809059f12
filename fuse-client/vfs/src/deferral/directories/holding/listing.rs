//! What the listing that came with a directory's delegation lets the mount do without a request.

use std::collections::HashSet;

use bytes::Bytes;
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, AttrFlag, FileKind};

use super::super::{Entries, Entry, State};
use super::left_out::LeftOut;

/// In a larger directory, one more round trip to list it does not matter.
const KEPT_MAX: usize = 256;

/// Empty for a directory that this mount has made.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// The files whose attributes no other mount has cached since the grant.
    covered: HashSet<u64>,
    /// Those of them that have data, and have not been opened since.
    unopened: HashSet<u64>,
    pub(super) left_out: LeftOut,
    /// Only those that no other mount had the delegation of.
    pub(super) subdirectories: Vec<u64>,
    /// The entries of a small directory with their cookies, as of `at`.
    entries: Option<Vec<(u64, Bytes, Entry)>>,
    at: Position,
}

impl Listing {
    pub(super) fn of(pages: &[(v1::DirPage, Position)]) -> Self {
        let mut listing = Self {
            left_out: LeftOut::of(pages),
            ..Self::default()
        };
        for (page, _) in pages {
            for entry in page.entries.iter().filter(|it| it.held) {
                if entry.kind() == FileKind::Directory {
                    listing.subdirectories.push(entry.ino);
                } else if page.covers_attributes {
                    listing.covered.insert(entry.ino);
                    let has_data = entry.attr.is_some_and(|it| it.size > 0);
                    listing.unopened.extend(has_data.then_some(entry.ino));
                }
            }
        }
        if let [(page, at)] = pages
            && page.entries.len() <= KEPT_MAX
        {
            let kept = |it: &v1::DirEntry| {
                let (ino, kind) = (it.ino, it.kind());
                (it.cookie, it.name.clone(), Entry { ino, kind })
            };
            listing.entries = Some(page.entries.iter().map(kept).collect());
            listing.at = *at;
        }
        listing
    }
}

impl State {
    /// Whether the inode comes from a deferred create, so that it has had no earlier content.
    pub(crate) fn is_made_here(&self, ino: u64) -> bool {
        self.nodes.get(&ino).is_some_and(|it| it.known_seq == 0)
    }

    /// Whether the version `data_seq` of a file results from this mount's deferred operations alone.
    pub(crate) fn is_written_only_here(&self, ino: u64, data_seq: u64) -> bool {
        self.is_made_here(ino)
            && !self.is_frozen()
            && self.known(ino).is_some_and(|it| it.data_seq == data_seq)
    }

    /// Whether the delegation of its directory covers the attributes of an old file, and no change
    /// of this mount is under way that the cluster's responses about it could lack.
    fn is_covered_and_settled(&self, ino: u64) -> bool {
        let directory = self.parent_of(ino).and_then(|it| self.directories.get(&it));
        directory.is_some_and(|it| it.listing.covered.contains(&ino))
            && !self.is_pending(ino)
            && !self.queue.has_request_on(ino)
    }

    /// Makes the attributes of such a file known here, so that their changes can be deferred.
    /// `cached` must have been read while the state was locked.
    pub(crate) fn adopt_attr(&mut self, (cached, at): (v1::Attr, Position)) {
        // A chown removes the capability, which only the cluster can do.
        let is_plain = cached.nlink == 1 && cached.flags & AttrFlag::Capability as u32 == 0;
        if is_plain
            && self.is_covered_and_settled(cached.ino)
            && let Some(node) = self.nodes.get_mut(&cached.ino)
        {
            node.attr.get_or_insert(cached);
            self.saw(at);
        }
    }

    /// Whether the next open of a covered file should use a read lease. It needs none, but a read
    /// would wait for the extents, which come with the leases that are requested ahead in a listing.
    pub(crate) fn is_unopened(&self, ino: u64) -> bool {
        let parent = self
            .parent_of(ino)
            .filter(|it| self.policy.tree.was_listed(*it));
        let directory = parent.and_then(|it| self.directories.get(&it));
        directory.is_some_and(|it| it.listing.unopened.contains(&ino)) && !self.is_pending(ino)
    }

    /// Like [`State::is_unopened`], for a file that is being opened.
    pub(crate) fn take_unopened(&mut self, ino: u64) -> bool {
        let was_unopened = self.is_unopened(ino);
        if let Some(parent) = self.parent_of(ino)
            && let Some(directory) = self.directories.get_mut(&parent)
        {
            directory.listing.unopened.remove(&ino);
        }
        was_unopened
    }

    /// The entries of a small delegated directory after the cookie `after`. `None` means that the
    /// cluster has to be asked, for the cookie of a new name or for attributes that are not `cached`.
    pub(crate) fn delegated_page(
        &self,
        (ino, after): (u64, u64),
        plus: bool,
        cached: impl Fn(u64) -> Option<v1::Attr>,
    ) -> Option<(v1::DirPage, Position)> {
        let directory = self.directories.get(&ino).filter(|_| !self.is_frozen())?;
        let listed = directory.listing.entries.as_ref()?.iter();
        let left = listed.filter(|(_, name, entry)| self.pins.get(ino, name) == Some(*entry));
        let left: Vec<_> = left.collect();
        if self.pins.read(ino, Entries::len) != Some(left.len()) {
            return None;
        }
        let mut page = v1::DirPage {
            end: true,
            ..v1::DirPage::default()
        };
        for (cookie, name, entry) in left.into_iter().filter(|it| it.0 > after) {
            let settled = || cached(entry.ino).filter(|_| !self.is_pending(entry.ino));
            let attr = match plus {
                true => Some(self.known(entry.ino).or_else(settled)?),
                false => None,
            };
            page.entries.push(v1::DirEntry {
                name: name.clone(),
                ino: entry.ino,
                kind: entry.kind as i32,
                cookie: *cookie,
                attr,
                held: false,
            });
        }
        Some((page, directory.listing.at))
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use heliofs_proto::ids::SessionId;

    use super::*;
    use crate::deferral::directories::Plan;
    use crate::deferral::queue::Request;
    use crate::fixtures::{at, name};
    use crate::types::{AttrChange, Caller};

    fn attr(ino: u64, kind: FileKind) -> v1::Attr {
        v1::Attr {
            ino,
            kind: kind as i32,
            nlink: 1,
            ..v1::Attr::default()
        }
    }

    /// Directory 10 has the files 11 to 13, and another mount has the last one open.
    fn granted(covers_attributes: bool) -> State {
        let entry = |ino: u64| v1::DirEntry {
            name: ino.to_string().into(),
            ino,
            kind: FileKind::File as i32,
            cookie: ino,
            attr: None,
            held: ino != 13,
        };
        let page = v1::DirPage {
            entries: (11..=13).map(entry).collect(),
            dir: Some(attr(10, FileKind::Directory)),
            covers_attributes,
            ..v1::DirPage::default()
        };
        let mut state = State::default();
        state.policy.asked.insert(10, true);
        assert!(state.held(SessionId(7), vec![(page, at(5))]));
        state
    }

    fn defers_chmod(state: &mut State, ino: u64) -> bool {
        let chmod = AttrChange {
            mode: Some(0o600),
            ..AttrChange::default()
        };
        state.adopt_attr((attr(ino, FileKind::File), at(5)));
        let plan = state.set_attr(ino, &chmod, (Caller::default(), 60));
        matches!(plan, Plan::Answered(Ok(_)))
    }

    #[test]
    fn a_chmod_is_deferred_only_for_a_covered_file_without_a_commit_in_flight() {
        assert!(!defers_chmod(&mut granted(false), 11), "an earlier leader");
        let mut state = granted(true);
        state.queue.request(Request::Commit(vec![12]));
        let deferred = [11, 12, 13].map(|ino| defers_chmod(&mut state, ino));
        assert_eq!(deferred, [true, false, false]);
        assert_eq!(state.take(1)[0].change.known_seq, Some(5));
        assert!(!state.is_made_here(11));
    }

    #[test]
    fn a_directory_is_renewed_once_a_burst_has_waited_long_for_a_file_that_was_left_out() {
        let changes_before_renewal = |ino: u64, pause_ms: u64| {
            let (mut state, start) = (granted(true), Instant::now());
            (0..1000_u64).find(|change| {
                let now = start + Duration::from_millis(change * pause_ms);
                state.policy.change_begins(now);
                let renews = state.renew_if_left_out(10, ino, now);
                assert_eq!(state.returning().iter().any(|it| it.ino == 10), renews);
                renews
            })
        };
        assert_eq!(changes_before_renewal(13, 10), Some(500));
        assert_eq!(changes_before_renewal(13, 200), Some(31));
        assert_eq!(changes_before_renewal(13, 1000), None, "it is no burst");
        assert_eq!(changes_before_renewal(11, 10), None, "it is covered");
    }

    #[test]
    fn the_listing_of_a_grant_serves_until_the_directory_gains_a_name() {
        let (mut state, by) = (granted(true), (Caller::default(), 60));
        let listed = |state: &State, plus| {
            let (page, _) = state.delegated_page((10, 0), plus, |_| None)?;
            Some(Vec::from_iter(page.entries.iter().map(|it| it.ino)))
        };
        state.unlink((10, &name("11")), false, by);
        assert_eq!(listed(&state, false), Some(vec![12, 13]));
        assert_eq!(listed(&state, true), None);
        state.rename((10, &name("12")), (10, &name("new")), false, by);
        assert_eq!(listed(&state, false), None);
    }
}
