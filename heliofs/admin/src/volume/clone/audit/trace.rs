//! Lists the source once, and then looks up the names that [`Moves`] suspects until none is left.

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{Attr, FileKind};
use heliofs_sdk::{Error, Result};
use meta_client::ClusterError;
use tokio::time::{Instant, timeout_at};

use super::moves::{Event, Moves, Place};
use super::reader::{Lookup, Reader, get_attr, list, look_up, path_of, walk};
use super::{Audit, Start, events, unverified};
use crate::volume::clone::cloner::DIRECTORIES_AT_ONCE;

/// Each round follows a file at least one move further.
const ROUNDS_MAX: usize = 64;

/// A long listing reads the changelog this often, before the nodes trim it. All volumes share one
/// log, so this volume's position does not tell how soon they will.
const READ_LOG_EVERY: Duration = Duration::from_secs(1);

const LOOKUPS_AT_ONCE: usize = 256;

pub(super) struct Trace<'a, 'b> {
    audit: &'b mut Audit<'a>,
    reader: &'b dyn Reader,
    start: Start,
    moves: Moves,
    /// How far the changelog has been read.
    log: Position,
    /// The files with new hard links whose age has been checked.
    checked: HashSet<u64>,
}

impl<'a, 'b> Trace<'a, 'b> {
    pub(super) fn new(audit: &'b mut Audit<'a>, reader: &'b dyn Reader, start: Start) -> Self {
        Self {
            audit,
            reader,
            start,
            moves: Moves::default(),
            log: start.position,
            checked: HashSet::new(),
        }
    }

    pub(super) async fn run(mut self) -> Result<()> {
        let mut unlisted: BTreeSet<u64> = self.audit.findings.copies.keys().copied().collect();
        let mut previous = BTreeSet::new();
        for _ in 0..ROUNDS_MAX {
            self.list_below(unlisted).await?;
            self.read_log_to(self.moves.end()).await?;
            let places = self.suspects().await?;
            if places.is_empty() {
                return Ok(());
            }
            // A file that moves back and forth is caught only by looking in both places at once.
            let both: Vec<Place> = places.union(&previous).cloned().collect();
            unlisted = self.inspect(both).await?;
            previous = places;
        }
        Err(unverified(
            "files are moved faster than they can be traced",
            "try again, or pause the programs that keep renaming files",
        ))
    }

    async fn list_below(&mut self, mut known: BTreeSet<u64>) -> Result<()> {
        let reader = self.reader;
        let mut waiting: Vec<u64> = known.iter().copied().collect();
        let mut running = FuturesUnordered::new();
        let mut due = Instant::now() + READ_LOG_EVERY;
        loop {
            while running.len() < DIRECTORIES_AT_ONCE
                && let Some(directory) = waiting.pop()
            {
                running.push(list(reader, directory));
            }
            let Ok(next) = timeout_at(due, running.try_next()).await else {
                self.read_log().await?;
                due = Instant::now() + READ_LOG_EVERY;
                continue;
            };
            let Some(listing) = next? else {
                return Ok(());
            };
            self.moves.listed(listing.seq, listing.directory);
            match listing.ctime {
                None => self.moves.found_removed(listing.seq),
                Some(ctime) if ctime >= self.start.time => self.moves.found_changed(listing.seq),
                Some(_) => {}
            }
            for entry in &listing.entries {
                if self
                    .audit
                    .found(listing.directory, &entry.name, entry.ino, entry.kind)
                    && entry.kind == FileKind::Directory
                    && !self.moves.is_listed(entry.ino)
                    && known.insert(entry.ino)
                {
                    waiting.push(entry.ino);
                }
            }
        }
    }

    /// Reads the changelog to its end, unless it has been read up to `needed`.
    async fn read_log_to(&mut self, needed: u64) -> Result<()> {
        while self.log.seq < needed {
            let before = self.log;
            self.read_log().await?;
            if self.log == before {
                return Err(no_changelog(format_args!("it ends at position {before}")));
            }
        }
        Ok(())
    }

    async fn read_log(&mut self) -> Result<()> {
        let mut outcome = self.try_read_log().await;
        if matches!(outcome, Err(ClusterError::NoNode { .. })) {
            // The changelog gives up on restarting nodes much sooner than the session does.
            get_attr(self.reader, self.start.source).await?;
            outcome = self.try_read_log().await;
        }
        outcome.map_err(no_changelog)
    }

    async fn try_read_log(&mut self) -> Result<(), ClusterError> {
        let mut log = self.reader.changelog(self.log);
        while let Some((position, op)) = log.try_next().await? {
            self.log = position;
            let Some(op) = op else { continue };
            for event in events::of_command(&op, |ino| self.audit.is_copied_file(ino)) {
                self.moves.record(position.seq, event);
            }
        }
        Ok(())
    }

    /// Leaves out the hard links of files that need no search, such as those published by `link`.
    async fn suspects(&mut self) -> Result<BTreeSet<Place>> {
        let reader = self.reader;
        let suspects = self.moves.suspects();
        let linked: BTreeSet<u64> = suspects.linked.difference(&self.checked).copied().collect();
        if linked.is_empty() {
            return Ok(suspects.places);
        }
        let mut attrs = stream::iter(linked)
            .map(|ino| async move { (ino, get_attr(reader, ino).await) })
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
    async fn inspect(&mut self, places: Vec<Place>) -> Result<BTreeSet<u64>> {
        let reader = self.reader;
        let lookups: Vec<Lookup> = stream::iter(places)
            .map(|place| look_up(reader, place))
            .buffer_unordered(LOOKUPS_AT_ONCE)
            .try_collect()
            .await?;
        let (mut unlisted, mut paths) = (BTreeSet::new(), HashMap::new());
        for Lookup { place, attr, seq } in lookups {
            let is_directory = attr.is_some_and(|it| it.kind() == FileKind::Directory);
            if let Some(attr) = attr.filter(|it| self.is_wanted(it)) {
                let is_inside = if self.moves.is_listed(place.directory) {
                    self.audit
                        .found(place.directory, &place.name, attr.ino, attr.kind())
                } else {
                    let path = match paths.entry(place.directory) {
                        Entry::Occupied(known) => known.into_mut(),
                        Entry::Vacant(new) => new.insert(path_of(reader, place.directory).await?),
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
        let (attrs, seq) = walk(self.reader, path).await?;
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
                self.found_outside(seq, &attrs, path);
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

fn no_changelog(why: impl std::fmt::Display) -> Error {
    unverified(&format!("the changelog is unavailable: {why}"), "try again")
}
