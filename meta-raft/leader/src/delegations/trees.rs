//! Finds the delegations in a tree, so that work on the tree waits for no other.

pub(crate) mod entries;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, FileKind};
use meta_core::claims::{self, Claim, Kind};
use meta_core::query::{self, QueryError};
use meta_core::records::{CookieRecord, Record};
use meta_core::{Corruption, View, keys};
use tokio::sync::oneshot::error::TryRecvError;

use crate::delegations::recalls::Returned;
use crate::hub::VolumeSessions;

/// Entries of the index that are read before others get the thread.
const PAGE: usize = 256;

/// This many entries of a directory are read at once, which takes a few milliseconds.
const NEWEST_MAX: usize = 4096;

/// A tree with more entries is not walked, since that would take more than a few milliseconds.
const WALK_ENTRIES_MAX: usize = 2048;

/// How often a wait looks for sessions whose lease has ended.
const LOOK: Duration = Duration::from_millis(100);

/// Turns a verdict into `None`.
pub(crate) fn found<T>(result: Result<T, QueryError>) -> Result<Option<T>, Corruption> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(QueryError::Refused(_)) => Ok(None),
        Err(QueryError::Corrupt(corruption)) => Err(corruption),
    }
}

/// The inodes in these trees whose records name a holder, or `None` if the trees are too large.
pub(crate) fn walk(
    view: &impl View,
    volume: VolumeId,
    tops: &[u64],
) -> Result<Option<Vec<u64>>, Corruption> {
    let (mut directories, mut held, mut left) = (tops.to_vec(), Vec::new(), WALK_ENTRIES_MAX);
    while let Some(ino) = directories.pop() {
        let page = query::read_dir(view, volume, Ino(ino), 0, left as u32, true);
        let Some(page) = found(page)? else { continue };
        left -= page.entries.len();
        if !page.end || left == 0 {
            return Ok(None);
        }
        held.extend(page.dir.filter(|dir| dir.held).map(|dir| dir.ino));
        for attr in page.entries.iter().filter_map(|entry| entry.attr) {
            if attr.kind() == FileKind::Directory {
                directories.push(attr.ino);
            } else if attr.held {
                held.push(attr.ino);
            }
        }
    }
    Ok(Some(held))
}

/// A page of the index that ends with a whole session. Unflushed data moves from the delegation of
/// a directory to that of its file, so two views of one session could miss both.
fn whole_sessions(
    view: &impl View,
    volume: VolumeId,
    only: Option<u64>,
    after: Option<Claim>,
) -> Result<VecDeque<Claim>, Corruption> {
    let mut page = claims::list(view, volume, Kind::Delegation, only, after, PAGE)?;
    let mut read = page.len();
    while read == PAGE {
        let last = page.last().copied();
        let session = last.map(|it| it.session);
        let more = claims::list(view, volume, Kind::Delegation, session, last, PAGE)?;
        read = more.len();
        page.extend(more);
    }
    Ok(page.into())
}

/// Tells which inodes are in some trees, and reads each ancestor once.
pub(crate) struct Trees {
    volume: VolumeId,
    is_inside: HashMap<u64, bool>,
    /// The sorted inodes of the newest entries, by directory.
    newest: HashMap<u64, Vec<u64>>,
    entries_read: usize,
    /// The files that are outside if an older entry of their parent names them, with that parent.
    doubtful: HashMap<u64, u64>,
}

impl Trees {
    pub(crate) fn new(volume: VolumeId, tops: &[u64]) -> Self {
        let is_inside = tops.iter().map(|top| (*top, true)).collect();
        Self {
            volume,
            is_inside,
            newest: HashMap::new(),
            entries_read: 0,
            doubtful: HashMap::new(),
        }
    }

    /// The attributes of `ino` if it may be inside. A file records only one of its directories, so
    /// that is so for every file with several names, and for one that is not found there.
    pub(crate) fn find(
        &mut self,
        view: &impl View,
        ino: u64,
    ) -> Result<Option<v1::Attr>, Corruption> {
        let attr = found(query::get_attr(view, self.volume, Ino(ino)))?;
        let Some(attr) = attr.filter(|attr| attr.nlink > 0) else {
            return Ok(None);
        };
        let has_links = attr.kind() != FileKind::Directory && attr.nlink > 1;
        if has_links || self.is_inside.get(&ino) == Some(&true) {
            return Ok(Some(attr));
        }
        let is_outside =
            !self.has_directory(view, attr.parent)? && self.is_in_parent(view, &attr)?;
        Ok((!is_outside).then_some(attr))
    }

    fn has_directory(&mut self, view: &impl View, directory: u64) -> Result<bool, Corruption> {
        let (mut at, mut path) = (directory, HashSet::new());
        let is_inside = loop {
            if let Some(known) = self.is_inside.get(&at) {
                break *known;
            }
            if at == Ino::ROOT.0 || !path.insert(at) {
                break false;
            }
            match found(query::get_attr(view, self.volume, Ino(at)))? {
                Some(directory) => at = directory.parent,
                None => break true,
            }
        };
        self.is_inside
            .extend(path.into_iter().map(|it| (it, is_inside)));
        Ok(is_inside)
    }

    /// Whether the recorded parent certainly contains the inode. A file that had several names
    /// keeps its parent when its name there is removed.
    fn is_in_parent(&mut self, view: &impl View, attr: &v1::Attr) -> Result<bool, Corruption> {
        if attr.kind() == FileKind::Directory {
            return Ok(true);
        }
        let inos = match self.newest.entry(attr.parent) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let (from, to) = keys::number_range(self.volume, keys::Tag::Cookie, attr.parent);
                let mut inos = Vec::new();
                for (key, value) in view.scan_back(&from, &to, NEWEST_MAX)? {
                    inos.push(CookieRecord::decode(&key, &value)?.ino.0);
                }
                inos.sort_unstable();
                self.entries_read += inos.len();
                unknown.insert(inos)
            }
        };
        let is_found = inos.binary_search(&attr.ino).is_ok();
        if !is_found && inos.len() == NEWEST_MAX {
            self.doubtful.insert(attr.ino, attr.parent);
        }
        Ok(is_found)
    }
}

/// Whose delegations are wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Whose {
    Only(u64),
    AllBut(u64),
}

/// A delegation whose return has not been logged.
pub(crate) struct Delegation {
    pub session: u64,
    pub ino: u64,
    pub is_directory: bool,
    /// It has not been revoked.
    pub stands: bool,
}

/// Whether `directory` exists, and is `top` or below it.
fn leads_up_to(
    view: &impl View,
    volume: VolumeId,
    mut directory: u64,
    top: u64,
) -> Result<bool, Corruption> {
    let mut path = HashSet::new();
    while directory != top && directory != Ino::ROOT.0 && path.insert(directory) {
        match found(query::get_attr(view, volume, Ino(directory)))? {
            Some(attr) => directory = attr.parent,
            None => return Ok(false),
        }
    }
    Ok(directory == top)
}

/// A file, and a session that may write it.
pub(crate) struct Written {
    pub ino: u64,
    pub session: u64,
    /// The directory that the file records is in the tree. Otherwise only another name may be.
    pub has_parent_inside: bool,
}

impl VolumeSessions {
    /// The indexed sessions that may have an unrevoked delegation in the tree at `top`, and perhaps
    /// others. A small tree is walked, so that delegations elsewhere cost nothing.
    pub(crate) async fn holders_below(&self, top: u64) -> Result<HashSet<u64>, Corruption> {
        let walked = self.records.snapshot_view(|view| {
            let Some(inos) = walk(view, self.id, &[top])? else {
                return Ok(None);
            };
            let mut holders = HashSet::new();
            for ino in inos.into_iter().chain([top]) {
                let holds = query::holds(view, self.id, Ino(ino))?;
                holders.extend(holds.iter().flatten().map(|it| it.session));
            }
            Ok::<_, Corruption>(Some(holders))
        })?;
        if let Some(holders) = walked {
            return Ok(holders);
        }
        let held = self.delegations(Whose::AllBut(0), &[top], |_| true).await?;
        Ok(held.iter().map(|it| it.session).collect())
    }

    /// The files in the tree at `top` that a session may write, and perhaps others.
    pub(crate) async fn writers_below(&self, top: u64) -> Result<Vec<Written>, Corruption> {
        let written: Vec<(u64, u64)> = self.soft().writers.all().collect();
        let (mut trees, mut below) = (Trees::new(self.id, &[top]), Vec::new());
        for (ino, session) in written {
            self.records.snapshot_view(|view| {
                if let Some(attr) = trees.find(view, ino)? {
                    below.push(Written {
                        ino,
                        session,
                        has_parent_inside: leads_up_to(view, self.id, attr.parent, top)?,
                    });
                }
                Ok::<_, Corruption>(())
            })?;
            tokio::task::yield_now().await;
        }
        Ok(below)
    }

    /// The indexed delegations that matter in the trees at `tops`. For a file, that of its
    /// directory counts too.
    pub(crate) async fn delegations(
        &self,
        whose: Whose,
        tops: &[u64],
        matters: fn(&Delegation) -> bool,
    ) -> Result<Vec<Delegation>, Corruption> {
        let only = match whose {
            Whose::Only(session) => Some(session),
            Whose::AllBut(_) => None,
        };
        let (mut trees, mut all) = (Trees::new(self.id, tops), Vec::new());
        let mut covering = Vec::new();
        for &top in tops {
            let attr = self
                .records
                .snapshot_view(|view| found(query::get_attr(view, self.id, Ino(top))))?;
            covering.extend(
                attr.filter(|it| it.kind() != FileKind::Directory)
                    .map(|it| it.parent),
            );
        }
        let are_files = covering.len() == tops.len();
        let (mut page, mut after, mut is_last) = (VecDeque::new(), None, false);
        loop {
            self.records.snapshot_view(|view| {
                if page.is_empty() {
                    page = whole_sessions(view, self.id, only, after)?;
                    (after, is_last) = (page.back().copied(), only.is_some() || page.len() < PAGE);
                    page.retain(|it| whose != Whose::AllBut(it.session));
                }
                let pause_at = trees.entries_read + NEWEST_MAX;
                for claim in std::iter::from_fn(|| page.pop_front()).take(PAGE) {
                    let kind = if covering.contains(&claim.ino) {
                        Some(FileKind::Directory)
                    } else if are_files && !tops.contains(&claim.ino) {
                        None
                    } else {
                        trees.find(view, claim.ino)?.map(|attr| attr.kind())
                    };
                    if let Some(kind) = kind {
                        all.push(Delegation {
                            session: claim.session,
                            ino: claim.ino,
                            is_directory: kind == FileKind::Directory,
                            stands: query::holds(view, self.id, Ino(claim.ino))?[0].is_some(),
                        });
                    }
                    if trees.entries_read >= pause_at {
                        break;
                    }
                }
                Ok::<_, Corruption>(())
            })?;
            if is_last && page.is_empty() {
                all.retain(matters);
                return self.without_outsiders(all, &trees, matters).await;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Drops the doubtful files of silent sessions that an older entry shows to be outside. For a
    /// session that responds, a needless recall costs less than the search.
    async fn without_outsiders(
        &self,
        all: Vec<Delegation>,
        trees: &Trees,
        matters: fn(&Delegation) -> bool,
    ) -> Result<Vec<Delegation>, Corruption> {
        let (mut kept, now) = (Vec::new(), Instant::now());
        let mut by_parent: BTreeMap<u64, Vec<Delegation>> = BTreeMap::new();
        for held in all {
            if let Some(parent) = trees.doubtful.get(&held.ino)
                && self.soft().has_lapsed(held.session, self.lease, now)
            {
                by_parent.entry(*parent).or_default().push(held);
            } else {
                kept.push(held);
            }
        }
        self.bookmarks.make_room();
        for (parent, mut files) in by_parent {
            loop {
                let more = self.records.snapshot_view(|view| {
                    // The search must not outlast the revocation that it saves waiting for.
                    while let Some(mut file) = files.pop() {
                        file.stands = query::holds(view, self.id, Ino(file.ino))?[0].is_some();
                        if matters(&file) {
                            files.push(file);
                            break;
                        }
                    }
                    self.bookmarks.search(view, self.id, parent, &mut files)
                })?;
                tokio::task::yield_now().await;
                if !more {
                    break;
                }
            }
            kept.append(&mut files);
        }
        Ok(kept)
    }

    /// Waits for the sessions that were asked to return all directories, but not for a silent one
    /// that has none in the tree at `top`. It hears the recall before it can defer anything again.
    pub(crate) async fn directories_returned(
        &self,
        mut waits: Vec<(u64, Returned)>,
        top: u64,
    ) -> Result<(), Corruption> {
        let mut bystanders = Bystanders::new(top, |it| it.is_directory && it.stands);
        loop {
            waits.retain_mut(|(_, returned)| returned.try_recv() == Err(TryRecvError::Empty));
            bystanders.remove_from(self, &mut waits).await?;
            let Some((_, returned)) = waits.last_mut() else {
                return Ok(());
            };
            if tokio::time::timeout(LOOK, returned).await.is_ok() {
                waits.pop();
            }
        }
    }
}

/// Decides which silent sessions the work on one tree need not wait for.
pub(crate) struct Bystanders {
    top: u64,
    matters: fn(&Delegation) -> bool,
    checked: HashSet<u64>,
}

impl Bystanders {
    pub(crate) fn new(top: u64, matters: fn(&Delegation) -> bool) -> Self {
        let checked = HashSet::new();
        Self {
            top,
            matters,
            checked,
        }
    }

    /// Removes the sessions whose lease has ended and that have no delegation that matters.
    pub(crate) async fn remove_from<T>(
        &mut self,
        volume: &VolumeSessions,
        awaited: &mut Vec<(u64, T)>,
    ) -> Result<(), Corruption> {
        let mut lapsed: Vec<u64> = awaited.iter().map(|it| it.0).collect();
        {
            let (state, now) = (volume.soft(), Instant::now());
            lapsed
                .retain(|it| state.has_lapsed(*it, volume.lease, now) && self.checked.insert(*it));
        }
        for session in lapsed {
            let held = volume
                .delegations(Whose::Only(session), &[self.top], self.matters)
                .await?;
            if held.is_empty() {
                awaited.retain(|it| it.0 != session);
            }
        }
        Ok(())
    }
}
