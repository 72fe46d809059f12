//! Listings: pages of a directory by cookie, correct while it changes.
//!
//! Pages are fetched ahead of what the kernel takes; before an entry is handed out it is compared with what has changed since
//! its page was read, and the rest of the page is fetched anew if it did. Otherwise an entry that was removed meanwhile would
//! come back to life in the kernel's cache.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1;
use meta_client::{ClientError, Session};
use parking_lot::Mutex;

use super::Names;
use crate::cache::dir_handle::Listing;
use crate::deferral;
use crate::errno::FsResult;
use crate::types::Entry;

pub use crate::cache::dir_handle::DirHandle;

/// Entries of the first page of a listing, and of the largest: a small directory should not wait for a large page.
pub(super) const PAGE_MIN: u32 = 256;
pub(super) const PAGE_MAX: u32 = 2048;

/// Attempts to get a page that nothing has changed since it was read.
const FETCHES_MAX: usize = 8;

/// Files whose attributes are asked for one by one, at the same time.
const ASKED_AT_ONCE: usize = 64;

/// Names of a listing that are not listed again.
const TAKEN_MAX: usize = 10_000;

/// An entry of a listing.
#[derive(Clone, Debug)]
pub struct Listed {
    /// Name.
    pub name: Bytes,
    /// Inode.
    pub ino: u64,
    /// Kind.
    pub kind: v1::FileKind,
    /// Where to go on after it.
    pub cookie: u64,
    /// Its attributes, if they were asked for.
    pub entry: Option<Entry>,
}

/// What has become of an entry since its page was read.
enum Current {
    /// It is this.
    Is(Listed),
    /// It is no more.
    Gone,
    /// The page must be read anew.
    Outdated,
}

impl Names {
    pub(crate) fn open_dir(&self, ino: u64) -> u64 {
        self.dirs.insert(self.new_dir_handle(ino))
    }

    /// Takes over a directory that an earlier process has opened, unless that is done.
    pub(crate) fn reopen_dir(&self, handle: u64, ino: u64) {
        if self.dirs.get(handle).is_err() {
            self.dirs.insert_as(handle, self.new_dir_handle(ino));
        }
    }

    fn new_dir_handle(&self, ino: u64) -> Arc<DirHandle> {
        let handle = Arc::new(DirHandle {
            ino,
            listing: tokio::sync::Mutex::new(Listing {
                buffer: VecDeque::new(),
                at: Position::START,
                generation: self.cx.generation(),
                plus: false,
                before: 0,
                end: false,
                first_new: None,
                page_entries: PAGE_MIN,
                whole: None,
                answered: Vec::new(),
                taken: HashSet::new(),
            }),
            changes: Mutex::default(),
            atime_done: AtomicBool::default(),
        });
        self.cx.coherence.dir_opened(&handle);
        handle
    }

    pub(crate) fn release_dir(&self, handle: u64) -> FsResult<()> {
        let handle = self.dirs.remove(handle)?;
        self.cx.coherence.dir_closed(&handle);
        Ok(())
    }

    pub(crate) async fn parent_of(&self, ino: u64) -> FsResult<u64> {
        if ino == Ino::ROOT.0 || ino == self.cx.coherence.root() {
            return Ok(ino);
        }
        Ok(self.get_attr(ino).await?.attr.parent)
    }

    pub(crate) async fn read_dir(
        self: &Arc<Self>,
        handle: u64,
        after: u64,
        entries_max: usize,
        plus: bool,
    ) -> FsResult<Vec<Listed>> {
        let handle = self.dirs.get(handle)?;
        self.touch_atime(handle.ino, &handle.atime_done);
        let mut listing = handle.listing.lock().await;
        self.go_to(&handle, &mut listing, after, plus);
        let mut listed = Vec::with_capacity(entries_max.min(256));
        let mut fetches = 0;
        let mut next = 0;
        loop {
            while listed.len() < entries_max
                && let Some(entry) = listing.buffer.get(next)
            {
                match self.current(&handle, &listing, entry) {
                    Current::Is(entry) if listing.taken.contains(&entry.name) => {}
                    Current::Is(entry) => listed.push(entry),
                    Current::Gone => {}
                    Current::Outdated if fetches < FETCHES_MAX => break,
                    Current::Outdated if listing.plus && entry.attr.is_none() => {}
                    // It changes all the time; what was read is as true as anything else could be.
                    Current::Outdated => listed.push(self.as_read(&listing, entry)),
                }
                next += 1;
            }
            // Half an answer now is better than a full one later.
            let exhausted = listing.end && next >= listing.buffer.len();
            if !listed.is_empty() || exhausted {
                let answered = listed.iter().map(|it| (it.cookie, it.name.clone()));
                listing.answered = answered.collect();
                return Ok(listed);
            }
            // Nothing of the buffer could be used.
            let last = next.checked_sub(1);
            let from = last.map_or(listing.before, |last| listing.buffer[last].cookie);
            self.fetch(&handle, &mut listing, from, (plus, fetches == 0))
                .await?;
            fetches += 1;
            next = 0;
        }
    }

    /// Brings the buffer to the entry after `after`, if it is in there.
    fn go_to(&self, handle: &DirHandle, listing: &mut Listing, after: u64, plus: bool) {
        // 1 and 2 are `.` and `..`.
        let after = if after < 3 { 0 } else { after };
        let answered = std::mem::take(&mut listing.answered);
        if listing.taken.len() < TAKEN_MAX {
            let taken = answered.into_iter().filter(|(cookie, _)| *cookie <= after);
            listing.taken.extend(taken.map(|(_, name)| name));
        }
        while let Some(front) = listing.buffer.front()
            && front.cookie <= after
        {
            listing.before = front.cookie;
            listing.buffer.pop_front();
        }
        if after == 0 {
            let cache = &self.cx.coherence.cache;
            listing.whole = Some((cache.generation(), cache.listing(handle.ino)));
            listing.page_entries = PAGE_MIN;
            listing.first_new = None;
            listing.taken.clear();
        } else if listing.before != after {
            // Somewhere else.
            listing.whole = None;
            listing.taken.clear();
        } else if !plus || listing.plus {
            return;
        }
        listing.buffer.clear();
        listing.before = after;
        listing.end = false;
    }

    /// Fills the buffer with the page after cookie `from`.
    async fn fetch(
        self: &Arc<Self>,
        handle: &DirHandle,
        listing: &mut Listing,
        from: u64,
        (plus, may_reuse): (bool, bool),
    ) -> FsResult<()> {
        let deferral = self.outbox.deferral.as_ref().filter(|_| may_reuse);
        if from == 0 && may_reuse {
            self.enter_directory(handle.ino).await;
            if let Some(deferral) = deferral {
                deferral.names.begin_listing(handle.ino).await;
            }
        }
        let cache = &self.cx.coherence.cache;
        let begin = || {
            let generation = cache.generation();
            handle.changes.lock().forgotten = false;
            generation
        };
        let mut generation = begin();
        let delegated = deferral.and_then(|it| it.names.page(handle.ino, from, plus));
        if delegated.is_none() {
            self.outbox.settled(&[handle.ino]).await?;
            generation = begin();
        }
        let (ino, entries) = (Ino(handle.ino), listing.page_entries);
        // A leased page that turned out to be outdated would be so again.
        let leased = || may_reuse.then(|| self.leased_page(ino, (from, entries), plus));
        let (mut page, at) = match delegated.or_else(|| leased().flatten()) {
            Some(leased) => {
                // Its names may have left the cache, which this would declare complete.
                listing.whole = None;
                leased
            }
            None => {
                let (page, at) = self.ask_for_page(ino, (from, entries), plus).await?;
                self.cx.keep_page(generation, handle.ino, &page, at);
                (page, at)
            }
        };
        if !plus {
            cache.listed_bare(handle.ino, &page.entries);
        }
        if may_reuse {
            self.expect_opens(handle.ino, from, &page);
            self.list_ahead(handle.ino, &page);
        }
        // The cache has all names only at the end of the directory, and the listing may end earlier.
        if page.end
            && let Some((generation, began)) = listing.whole.take()
        {
            cache.listed(generation, handle.ino, began);
        }
        listing.leave_out_new(&mut page);
        handle.changes.lock().names.retain(|_, when| *when > at);
        listing.page_entries = (listing.page_entries * 4).min(PAGE_MAX);
        listing.buffer = page.entries.into();
        listing.before = from;
        listing.at = at;
        listing.generation = generation;
        listing.plus = plus;
        listing.end = page.end;
        Ok(())
    }

    /// A page under the directory's read lease, with cached attributes if it has all of them.
    fn leased_page(
        &self,
        ino: Ino,
        (after, entries): (u64, u32),
        plus: bool,
    ) -> Option<(v1::DirPage, Position)> {
        let session = self.cx.session.load();
        let (mut page, leased_at) = session.list_leased(ino, after, entries)?;
        let mut at = leased_at;
        if plus {
            let cache = &self.cx.coherence.cache;
            // The position is fixed first, so that an attribute which is invalidated after it was
            // read here is older than the page.
            for entry in &page.entries {
                at = at.max(cache.attr(entry.ino)?.1);
            }
            for entry in &mut page.entries {
                entry.attr = Some(cache.attr(entry.ino)?.0);
            }
            // The names are true at the later position only if their lease has lasted until then.
            let still_leased = session.list_leased(ino, after, 0);
            still_leased.filter(|(_, at)| *at == leased_at)?;
        }
        self.cx.metrics.cache_hits.inc();
        Some((page, at))
    }

    async fn ask_for_page(
        &self,
        ino: Ino,
        (after, entries): (u64, u32),
        plus: bool,
    ) -> FsResult<(v1::DirPage, Position)> {
        let question =
            |it: Session| async move { it.list_and_lease(ino, after, entries, plus).await };
        let (mut page, at) = match self.cx.ask(question).await {
            // It was removed while it is open.
            Err(ClientError::Verdict(FsError::Stale)) if self.nameless(ino.0).is_some() => {
                let page = v1::DirPage {
                    end: true,
                    ..v1::DirPage::default()
                };
                (page, Position::START)
            }
            asked => asked?,
        };
        if plus {
            self.ask_writers(&mut page).await?;
        }
        Ok((page, at))
    }

    /// A page has no attributes of files that another mount holds back data of: asking for one makes it come forth. Those of files that
    /// are gone by then stay missing.
    pub(super) async fn ask_writers<'p>(&self, page: &'p mut v1::DirPage) -> FsResult<()> {
        let session = &self.cx.session();
        let ask = |entry: &'p mut v1::DirEntry| async move {
            entry.attr = match session.get_attr(Ino(entry.ino)).await {
                Err(ClientError::Verdict(FsError::Stale | FsError::NotFound)) => None,
                answer => Some(answer?.0),
            };
            Ok(())
        };
        let missing = page.entries.iter_mut().filter(|entry| entry.attr.is_none());
        let asks: Vec<_> = missing.map(ask).collect();
        let asked = futures::stream::iter(asks).buffer_unordered(ASKED_AT_ONCE);
        asked.try_collect().await
    }

    /// The entry as it is now.
    fn current(&self, handle: &DirHandle, listing: &Listing, entry: &v1::DirEntry) -> Current {
        if listing.plus && entry.attr.is_none() {
            // The file is gone. Another one may have its name.
            return Current::Outdated;
        }
        let mut listed = self.as_read(listing, entry);
        let known =
            (self.outbox.deferral.as_ref()).and_then(|it| it.names.listed(handle.ino, entry));
        if let Some(((what, attr), at)) = known {
            match what {
                deferral::Listed::Same => {}
                deferral::Listed::Moved => return Current::Outdated,
                deferral::Listed::Gone => return Current::Gone,
            }
            if let (Some(shown), Some(attr)) = (&mut listed.entry, attr) {
                (shown.attr, shown.at) = (self.cx.show(attr), at);
                return Current::Is(listed);
            }
        } else if handle.is_stale(&entry.name, listing.at) {
            return Current::Outdated;
        }
        if let Some(shown) = &mut listed.entry {
            match self.cx.coherence.cache.newer_attr(entry.ino, listing.at) {
                Ok(Some(newer)) => shown.attr = self.cx.show(newer),
                // Not for the kernel to keep: changes of it may be under way.
                Ok(None) | Err(_) if known.is_some() => shown.at = Position::START,
                Ok(None) => {}
                Err(_) => return Current::Outdated,
            }
        }
        Current::Is(listed)
    }

    fn as_read(&self, listing: &Listing, entry: &v1::DirEntry) -> Listed {
        let shown = |attr| self.cx.entry(attr, listing.at, listing.generation);
        Listed {
            name: entry.name.clone(),
            ino: entry.ino,
            kind: entry.kind(),
            cookie: entry.cookie,
            entry: entry.attr.map(shown),
        }
    }
}
