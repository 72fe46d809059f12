//! Finds the entries of a source that the walk of a snapshot or a clone has not copied.
//!
//! A walk misses a file that moves from a place that it has yet to list to one that it has listed.
//! A second walk can miss it in the same way, so the audit traces the moves that the changelog shows
//! during that walk.

mod events;
mod moves;
mod reader;
mod trace;

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use futures::FutureExt;
use heliofs_proto::ids::Position;
use heliofs_proto::v1::FileKind;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::Session;

use self::trace::Trace;
use super::cloner::Kind;

/// What a copy has listed and copied. Its keys are the directories of the copy.
#[derive(Default)]
pub(super) struct Manifest {
    /// The original of each directory.
    originals: HashMap<u64, u64>,
    /// A bitmap of the original files in each directory, whose inode numbers are mostly adjacent.
    copied: HashMap<(u64, u64), u64>,
    /// Each subdirectory with its parent. Parents come first.
    parents: Vec<(u64, u64)>,
    discarded: HashSet<u64>,
}

impl Manifest {
    pub(super) fn listed(&mut self, directory: u64, original: u64) {
        self.originals.insert(directory, original);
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
    kind: &'a Kind<'a>,
    /// The top of the copy, which may be inside the source.
    hidden: u64,
    copied: HashMap<u64, u64>,
    findings: Findings,
}

impl<'a> Audit<'a> {
    pub(super) fn new(kind: &'a Kind<'a>, manifest: Manifest, hidden: u64) -> Self {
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
        let mut originals = manifest.originals;
        originals.retain(|directory, _| !discarded.contains(directory));
        let findings = Findings {
            uncopied: HashMap::new(),
            copies: originals.iter().map(|(copy, it)| (*it, *copy)).collect(),
        };
        Self {
            kind,
            hidden,
            copied,
            findings,
        }
    }

    /// Fails unless it has seen every inode that has been in the source since `start`.
    pub(super) async fn run(mut self, session: &Session, start: Start) -> Result<Findings> {
        Trace::new(&mut self, session, start).run().boxed().await?;
        Ok(self.findings)
    }

    fn is_copied_file(&self, ino: u64) -> bool {
        let (word, bit) = place_in_bitmap(ino);
        self.copied.get(&word).is_some_and(|bits| bits & bit != 0)
    }

    /// Notes an entry of a directory of the source, and returns whether it belongs in the copy.
    fn found(&mut self, directory: u64, name: &[u8], ino: u64, kind: FileKind) -> bool {
        if ino == self.hidden || self.kind.leaves_out(directory, name) {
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
}

fn unverified(reason: &str, hint: &str) -> Error {
    Error::new(format!(
        "cannot verify that the copy has every file of the source: {reason}"
    ))
    .with_kind(ErrorKind::Stale)
    .hint(format!("nothing was copied; {hint}"))
}
