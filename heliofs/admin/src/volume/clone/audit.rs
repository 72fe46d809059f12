//! Finds the entries of a source that the walk of a snapshot or a clone has not copied.
//!
//! A walk misses a file that moves from a place that it has yet to list to one that it has listed.
//! A second walk can miss it in the same way, so the audit traces the moves that the changelog shows
//! during that walk.
//!
//! Without the changelog, it needs the source's entries at one moment. It has them once two
//! successive listings of every directory agree, and all the first ones precede all the second ones.

mod events;
mod moves;
mod trace;

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use futures::FutureExt;
use futures::stream::{FuturesUnordered, TryStreamExt};
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, DirPage, FileKind, FsError, request, response};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{ClientError, Session, position_of};

use self::trace::{Trace, Verdict};
use super::cloner::{DIRECTORIES_AT_ONCE, ENTRIES, Kind};

/// How often the whole tree is listed before an audit without the changelog gives up.
const PASSES_MAX: usize = 8;

/// How often the directories that have changed are listed between two such passes.
const ROUNDS_MAX: usize = 8;

/// What a copy has listed and copied. Its keys are the directories of the copy.
#[derive(Default)]
pub(super) struct Manifest {
    /// The original of each directory, and the fingerprint of its listing.
    listings: HashMap<u64, (u64, u64)>,
    /// A bitmap of the original files in each directory, whose inode numbers are mostly adjacent.
    copied: HashMap<(u64, u64), u64>,
    /// Each subdirectory with its parent. Parents come first.
    parents: Vec<(u64, u64)>,
    discarded: HashSet<u64>,
}

impl Manifest {
    pub(super) fn listed(&mut self, directory: u64, original: u64, page: &DirPage) {
        let (_, sum) = self.listings.entry(directory).or_insert((original, 0));
        *sum = fingerprint(*sum, page);
    }

    pub(super) fn copied(&mut self, directory: u64, original: u64) {
        let (word, bit) = place_in_bitmap(original);
        *self.copied.entry((directory, word)).or_default() |= bit;
    }

    pub(super) fn created(&mut self, directory: u64, parent: u64) {
        self.parents.push((directory, parent));
    }

    /// The directory was removed from the copy, with everything below it.
    pub(super) fn discarded(&mut self, directory: u64) {
        self.discarded.insert(directory);
    }
}

fn place_in_bitmap(ino: u64) -> (u64, u64) {
    (ino / 64, 1 << (ino % 64))
}

/// Adds a page to the fingerprint of those before it. The change time reveals an entry that came
/// and went.
fn fingerprint(before: u64, page: &DirPage) -> u64 {
    let mut hasher = DefaultHasher::new();
    (before, page.dir.map(|it| it.ctime)).hash(&mut hasher);
    for entry in &page.entries {
        (entry.cookie, entry.ino).hash(&mut hasher);
    }
    hasher.finish()
}

#[derive(PartialEq, Eq)]
struct Entry {
    cookie: u64,
    ino: u64,
    kind: FileKind,
    name: Bytes,
}

#[derive(Default)]
struct Listing {
    directory: u64,
    entries: Vec<Entry>,
    pages: usize,
    fingerprint: u64,
    /// The position of the last page.
    seq: u64,
    /// The directory's change time at that position, unless it had been removed.
    ctime: Option<i64>,
}

/// Returns the response, unless its subject does not exist, and in either case its position.
async fn read(session: &Session, ask: request::Body) -> Result<(Option<response::Body>, u64)> {
    let response = session.call(ask).await?;
    let seq = position_of(&response).seq;
    match response.error() {
        FsError::None if response.body.is_none() => {
            Err(Error::new("the cluster sent an unexpected response"))
        }
        FsError::None => Ok((response.body, seq)),
        FsError::NotFound | FsError::Stale | FsError::NotDirectory | FsError::NameTooLong => {
            Ok((None, seq))
        }
        error => Err(ClientError::Verdict(error).into()),
    }
}

/// A directory that has been removed is empty.
async fn list(session: &Session, directory: u64) -> Result<Listing> {
    let mut listing = Listing {
        directory,
        ..Listing::default()
    };
    loop {
        let after = listing.entries.last().map_or(0, |it| it.cookie);
        listing.pages += 1;
        let ask = request::Body::ReadDir(v1::ReadDir {
            ino: directory,
            after,
            entries_max: ENTRIES,
            ..v1::ReadDir::default()
        });
        let (body, seq) = read(session, ask).await?;
        listing.seq = seq;
        let Some(response::Body::DirPage(page)) = body else {
            listing.ctime = None;
            return Ok(listing);
        };
        listing.ctime = page.dir.filter(|it| it.nlink > 0).map(|it| it.ctime);
        listing.fingerprint = fingerprint(listing.fingerprint, &page);
        listing.entries.extend(page.entries.iter().map(|it| Entry {
            cookie: it.cookie,
            ino: it.ino,
            kind: it.kind(),
            name: it.name.clone(),
        }));
        if page.end || page.entries.is_empty() {
            return Ok(listing);
        }
    }
}

/// The result of an [`Audit`].
pub(super) struct Findings {
    /// The inodes that the copy lacks, with the directory and name where each was first seen. Those
    /// directories are in `uncopied` or in `copies`, and form no cycle.
    pub(super) uncopied: HashMap<u64, (u64, Bytes)>,
    /// The copy of each directory.
    pub(super) copies: HashMap<u64, u64>,
}

/// Where and when an [`Audit`] begins.
#[derive(Clone, Copy)]
pub(super) struct Start {
    /// The top of the source.
    pub(super) source: u64,
    pub(super) position: Position,
    /// The volume's time at `position`. No inode that existed then has a later birth time.
    pub(super) time: i64,
}

/// Compares the source with a [`Manifest`]. Its inode numbers are those of the source.
pub(super) struct Audit<'a> {
    session: &'a Session,
    kind: &'a Kind<'a>,
    /// The top of the copy, which may be inside the source.
    hidden: u64,
    copied: HashMap<u64, u64>,
    /// The fingerprint of the latest listing of each directory.
    fingerprints: HashMap<u64, u64>,
    /// The directories that have changed or appeared since the copy listed the source.
    busy: HashSet<u64>,
    findings: Findings,
}

impl<'a> Audit<'a> {
    pub(super) fn new(
        session: &'a Session,
        kind: &'a Kind<'a>,
        manifest: Manifest,
        hidden: u64,
    ) -> Self {
        let mut discarded = manifest.discarded;
        for (directory, parent) in manifest.parents {
            if discarded.contains(&parent) {
                discarded.insert(directory);
            }
        }
        let mut copied: HashMap<u64, u64> = HashMap::new();
        for ((directory, word), bits) in manifest.copied {
            if !discarded.contains(&directory) {
                *copied.entry(word).or_default() |= bits;
            }
        }
        let mut listings = manifest.listings;
        listings.retain(|directory, _| !discarded.contains(directory));
        let findings = Findings {
            uncopied: HashMap::new(),
            copies: listings.iter().map(|(copy, it)| (it.0, *copy)).collect(),
        };
        Self {
            session,
            kind,
            hidden,
            copied,
            fingerprints: listings.into_values().collect(),
            busy: HashSet::new(),
            findings,
        }
    }

    /// Fails unless it has seen every inode that has been in the source since `start`.
    pub(super) async fn run(mut self, start: Start) -> Result<Findings> {
        // The changelog of a directory token omits moves from directories that no longer exist.
        let (reason, hint) = if self.session.welcome().directory != 0 {
            (
                "its directories keep changing".to_owned(),
                "use an access token for the whole volume, or pause the writers",
            )
        } else {
            match Trace::new(&mut self, start).run().boxed().await? {
                Verdict::Complete => return Ok(self.findings),
                Verdict::KeepsMoving => {
                    return Err(unverified(
                        "files are moved faster than they can be traced",
                        "try again, or pause the programs that keep renaming files",
                    ));
                }
                Verdict::NoChangelog(error) => (
                    format!("it keeps changing, and the changelog is unavailable: {error}"),
                    "try again, or pause the writers",
                ),
            }
        };
        for _ in 0..PASSES_MAX {
            if !self.capture_busy().await? {
                continue;
            }
            let mut idle: Vec<u64> = self.fingerprints.keys().copied().collect();
            idle.retain(|it| !self.busy.contains(it));
            if self.changed_among(idle).await?.is_empty() {
                return Ok(self.findings);
            }
        }
        Err(unverified(&reason, hint))
    }

    /// Lists the busy directories until it has their entries at one moment. They are few, so that
    /// takes a much shorter pause of the writers than a pass over the tree would. Returns whether
    /// there was such a pause.
    async fn capture_busy(&mut self) -> Result<bool> {
        // One directory may keep changing, because its listing can define the moment.
        let mut exempt: Option<u64> = None;
        for _ in 0..ROUNDS_MAX {
            let mut others: Vec<u64> = self.busy.iter().copied().collect();
            others.retain(|it| Some(*it) != exempt);
            let changed = self.changed_among(others).await?;
            let Some(directory) = changed.first().copied() else {
                return Ok(true);
            };
            let listing = list(self.session, directory).await?;
            self.record(&listing);
            // Several pages show one moment if entries were only added at the end meanwhile.
            let is_atomic = listing.pages == 1 || {
                let again = list(self.session, directory).await?;
                again.entries.starts_with(&listing.entries)
            };
            exempt = is_atomic.then_some(directory);
        }
        Ok(false)
    }

    async fn changed_among(&mut self, mut directories: Vec<u64>) -> Result<Vec<u64>> {
        let session = self.session;
        let (mut changed, mut running) = (Vec::new(), FuturesUnordered::new());
        loop {
            while running.len() < DIRECTORIES_AT_ONCE
                && let Some(directory) = directories.pop()
            {
                running.push(list(session, directory));
            }
            let Some(listing) = running.try_next().await? else {
                return Ok(changed);
            };
            if self.record(&listing) {
                changed.push(listing.directory);
            }
        }
    }

    fn excludes(&self, directory: u64, name: &[u8], ino: u64) -> bool {
        ino == self.hidden || self.kind.leaves_out(directory, name)
    }

    fn is_copied_file(&self, ino: u64) -> bool {
        let (word, bit) = place_in_bitmap(ino);
        self.copied.get(&word).is_some_and(|bits| bits & bit != 0)
    }

    /// Notes an entry of a directory of the source, and returns whether it belongs in the copy.
    fn found(&mut self, directory: u64, name: &[u8], ino: u64, kind: FileKind) -> bool {
        if self.excludes(directory, name, ino) {
            return false;
        }
        let is_copied = if kind == FileKind::Directory {
            self.findings.copies.contains_key(&ino)
        } else {
            self.is_copied_file(ino)
        };
        if !is_copied {
            // A shared name would keep its whole page in memory.
            let place = || (directory, Bytes::copy_from_slice(name));
            self.findings.uncopied.entry(ino).or_insert_with(place);
        }
        true
    }

    /// Returns whether the listing differs from the previous one.
    fn record(&mut self, listing: &Listing) -> bool {
        for entry in &listing.entries {
            if self.found(listing.directory, &entry.name, entry.ino, entry.kind)
                && entry.kind == FileKind::Directory
                && !self.fingerprints.contains_key(&entry.ino)
            {
                self.busy.insert(entry.ino);
            }
        }
        let previous = self
            .fingerprints
            .insert(listing.directory, listing.fingerprint);
        let has_changed = previous != Some(listing.fingerprint);
        if has_changed {
            self.busy.insert(listing.directory);
        }
        has_changed
    }
}

fn unverified(reason: &str, hint: &str) -> Error {
    Error::new(format!(
        "cannot verify that the copy has every file of the source: {reason}"
    ))
    .with_kind(ErrorKind::Stale)
    .hint(format!("nothing was copied; {hint}"))
}
