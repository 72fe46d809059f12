//! Lists the source once, and then looks up the names that [`Moves`] suspects until none is left.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::limits::SYMLINK_BYTES_MAX;
use heliofs_proto::v1::{self, Attr, FileKind, request, response};
use heliofs_sdk::Result;
use meta_client::{ChangelogItem, ClusterError, Session};

use super::moves::{Event, Moves, Place};
use super::{Audit, DIRECTORIES_AT_ONCE, Start, events, list, read};

/// Each round follows a file at least one move further.
const ROUNDS_MAX: usize = 64;

/// The listing reads the changelog whenever it has grown by so many commands. By default, nodes
/// keep ten times as many entries.
const UNREAD_MAX: u64 = 5000;

const LOOKUPS_AT_ONCE: usize = 256;

pub(super) enum Verdict {
    Complete,
    KeepsMoving,
    NoChangelog(ClusterError),
}

pub(super) struct Trace<'a, 'b> {
    audit: &'b mut Audit<'a>,
    start: Start,
    moves: Moves,
    /// How far the changelog has been read.
    log: Result<Position, ClusterError>,
    /// The files with new hard links whose age has been checked.
    checked: HashSet<u64>,
}

impl<'a, 'b> Trace<'a, 'b> {
    pub(super) fn new(audit: &'b mut Audit<'a>, start: Start) -> Self {
        Self {
            audit,
            start,
            moves: Moves::default(),
            log: Ok(start.position),
            checked: HashSet::new(),
        }
    }

    pub(super) async fn run(mut self) -> Result<Verdict> {
        let mut unlisted: HashSet<u64> = self.audit.fingerprints.keys().copied().collect();
        let mut previous = BTreeSet::new();
        for _ in 0..ROUNDS_MAX {
            self.list_below(unlisted).await?;
            self.read_log(self.moves.end()).await;
            if let Err(error) = self.log {
                return Ok(Verdict::NoChangelog(error));
            }
            let places = self.suspects().await?;
            if places.is_empty() {
                return Ok(Verdict::Complete);
            }
            // A file that moves back and forth is caught only by looking in both places at once.
            let both: Vec<Place> = places.union(&previous).cloned().collect();
            unlisted = self.inspect(both).await?;
            previous = places;
        }
        Ok(Verdict::KeepsMoving)
    }

    async fn list_below(&mut self, mut known: HashSet<u64>) -> Result<()> {
        let session = self.audit.session;
        let mut waiting: Vec<u64> = known.iter().copied().collect();
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < DIRECTORIES_AT_ONCE
                && let Some(directory) = waiting.pop()
            {
                running.push(list(session, directory));
            }
            let Some(listing) = running.try_next().await? else {
                return Ok(());
            };
            self.audit.record(&listing);
            self.moves.listed(listing.seq, listing.directory);
            match listing.ctime {
                None => self.moves.found_removed(listing.seq),
                Some(ctime) if ctime >= self.start.time => self.moves.found_changed(listing.seq),
                Some(_) => {}
            }
            for entry in &listing.entries {
                if entry.kind == FileKind::Directory
                    && !self
                        .audit
                        .excludes(listing.directory, &entry.name, entry.ino)
                    && !self.moves.is_listed(entry.ino)
                    && known.insert(entry.ino)
                {
                    waiting.push(entry.ino);
                }
            }
            self.read_log(listing.seq.saturating_sub(UNREAD_MAX)).await;
        }
    }

    /// Reads the changelog to its end, unless it has been read up to `needed`.
    async fn read_log(&mut self, needed: u64) {
        while let Ok(after) = self.log
            && after.seq < needed
        {
            self.log = self.read_log_after(after).await;
        }
    }

    async fn read_log_after(&mut self, after: Position) -> Result<Position, ClusterError> {
        let region = self.audit.session.region();
        let mut log = region.cluster.follow(&region.volume, after, false);
        while let Some(item) = log.next().await? {
            if let ChangelogItem::Entry(entry) = item
                && let Some(op) = entry.command.and_then(|it| it.op)
            {
                for event in events::of_command(&op, |ino| self.audit.is_copied_file(ino)) {
                    self.moves.record(log.position().seq, event);
                }
            }
        }
        if log.position() == after {
            return Err(ClusterError::Invalid(format!(
                "the changelog ends early, at position {after}"
            )));
        }
        Ok(log.position())
    }

    /// Leaves out the hard links of files that need no search, such as those published by `link`.
    async fn suspects(&mut self) -> Result<BTreeSet<Place>> {
        let session = self.audit.session;
        let suspects = self.moves.suspects();
        let linked: Vec<u64> = suspects.linked.difference(&self.checked).copied().collect();
        if linked.is_empty() {
            return Ok(suspects.places);
        }
        let mut attrs = stream::iter(linked)
            .map(|ino| async move { (ino, get_attr(session, ino).await) })
            .buffer_unordered(LOOKUPS_AT_ONCE);
        while let Some((ino, attr)) = attrs.next().await {
            self.checked.insert(ino);
            if attr?.is_none_or(|it| !self.is_wanted(&it)) {
                self.moves.settled.insert(ino);
            }
        }
        Ok(self.moves.suspects().places)
    }

    /// Whether the listing may have missed this inode. A newer directory needs no listing, because
    /// the changelog shows all that has moved into it.
    fn is_wanted(&self, attr: &Attr) -> bool {
        let is_known = if attr.kind() == FileKind::Directory {
            self.moves.is_listed(attr.ino)
        } else {
            self.audit.is_copied_file(attr.ino)
                || self.audit.findings.uncopied.contains_key(&attr.ino)
                || self.moves.settled.contains(&attr.ino)
        };
        !is_known && attr.nlink > 0 && attr.btime <= self.start.time
    }

    /// Looks the places up, and returns the directories there that must be listed.
    async fn inspect(&mut self, places: Vec<Place>) -> Result<HashSet<u64>> {
        let session = self.audit.session;
        let lookups: Vec<Lookup> = stream::iter(places)
            .map(|place| look_up(session, place))
            .buffer_unordered(LOOKUPS_AT_ONCE)
            .try_collect()
            .await?;
        let (mut unlisted, mut paths) = (HashSet::new(), HashMap::new());
        for Lookup { place, attr, seq } in lookups {
            let is_directory = attr.is_some_and(|it| it.kind() == FileKind::Directory);
            if let Some(attr) = attr.filter(|it| self.is_wanted(it)) {
                let is_inside = if self.moves.is_listed(place.directory) {
                    self.audit
                        .found(place.directory, &place.name, attr.ino, attr.kind())
                } else {
                    let path = match paths.entry(place.directory) {
                        Entry::Occupied(known) => known.into_mut(),
                        Entry::Vacant(new) => new.insert(path_of(session, place.directory).await?),
                    };
                    let Some(mut path) = path.clone() else {
                        continue;
                    };
                    path.push(place.name.clone());
                    let Some(is_inside) = self.locate(&path, attr.ino).await? else {
                        continue;
                    };
                    is_inside
                };
                if is_inside && is_directory {
                    unlisted.insert(attr.ino);
                }
            }
            self.moves.record(
                seq,
                Event::Seen {
                    place,
                    is_directory,
                },
            );
        }
        Ok(unlisted)
    }

    /// Whether `ino` is inside the source, or `None` if it no longer has this path. One request
    /// reads the whole path, so moves of the directories on it cannot mislead the audit.
    async fn locate(&mut self, path: &[Vec<u8>], ino: u64) -> Result<Option<bool>> {
        let (attrs, at) = self.audit.session.walk(path.join(&b'/').into()).await?;
        let Some(attr) = attrs.get(path.len()).filter(|it| it.ino == ino) else {
            return Ok(None);
        };
        let top = attrs.iter().position(|it| it.ino == self.start.source);
        let is_inside = top.is_some_and(|top| {
            let mut steps = attrs.windows(2).zip(path).skip(top);
            steps.all(|(it, name)| self.audit.found(it[0].ino, name, it[1].ino, it[1].kind()))
        });
        if !is_inside {
            if attr.kind() == FileKind::Directory {
                self.found_outside(at.seq, &attrs, path);
            } else if attr.nlink > 1 {
                self.moves.shared.insert(ino);
            } else {
                self.moves.settled.insert(ino);
            }
        }
        Ok(Some(is_inside))
    }

    /// Notes a directory outside the source. `attrs` has the directory of each name of its path.
    fn found_outside(&mut self, seq: u64, attrs: &[Attr], path: &[Vec<u8>]) {
        // The changelog does not show the names that inodes get in the trash.
        if path.first().map(Vec::as_slice) == Some(meta_core::trash::NAME) {
            self.moves.lost_directory(seq);
            return;
        }
        for (parent, name) in attrs.iter().zip(path) {
            let place = Place {
                name: name.clone(),
                directory: parent.ino,
            };
            self.moves.leads_outside(seq, place);
        }
    }
}

struct Lookup {
    place: Place,
    attr: Option<Attr>,
    seq: u64,
}

async fn look_up(session: &Session, place: Place) -> Result<Lookup> {
    let ask = request::Body::Lookup(v1::Lookup {
        parent: place.directory,
        name: Bytes::copy_from_slice(&place.name),
    });
    let (body, seq) = read(session, ask).await?;
    let attr = attr_in(body);
    Ok(Lookup { place, attr, seq })
}

async fn get_attr(session: &Session, ino: u64) -> Result<Option<Attr>> {
    let (body, _) = read(session, request::Body::GetAttr(v1::GetAttr { ino })).await?;
    Ok(attr_in(body))
}

fn attr_in(body: Option<response::Body>) -> Option<Attr> {
    match body {
        Some(response::Body::Attr(attr)) => Some(attr),
        _ => None,
    }
}

/// The names from the root to a directory, or `None` if a move got in the way. Unlike
/// [`Session::path_of`], it preserves names that are not UTF-8.
async fn path_of(session: &Session, mut directory: u64) -> Result<Option<Vec<Vec<u8>>>> {
    let mut path = Vec::new();
    // No longer path can be resolved, and moves could lead this loop in a circle.
    for _ in 0..SYMLINK_BYTES_MAX / 2 {
        if directory == Ino::ROOT.0 {
            path.reverse();
            return Ok(Some(path));
        }
        let Some(attr) = get_attr(session, directory).await? else {
            break;
        };
        let siblings = list(session, attr.parent).await?.entries;
        let Some(entry) = siblings.iter().find(|it| it.ino == directory) else {
            break;
        };
        path.push(entry.name.to_vec());
        directory = attr.parent;
    }
    Ok(None)
}
