//! The names of a leased directory, as far as the leader has told them.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::v1;

use super::{BYTES_MAX, ENTRY_BYTES, detached};

/// One directory must not displace all other leases.
const DIRECTORY_BYTES_MAX: usize = BYTES_MAX / 4;

/// Missing names are forgotten together when there are this many.
const MISSING_MAX: usize = 4096;

/// Misses in a row after which a name is hot. Programs often look twice before they create it.
const HOT_MISSES: u8 = 3;

struct Entry {
    name: Bytes,
    ino: u64,
    kind: i32,
    cookie: u64,
}

#[derive(Default)]
struct Misses {
    in_a_row: u8,
    /// The next miss continues the row until then.
    until: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Directory {
    /// The start of the listing, without gaps.
    entries: Vec<Entry>,
    /// Indexes into `entries`.
    names: HashMap<Bytes, usize>,
    /// Hashes of the names that this session's commands have named since the listing began. A
    /// collision only costs a request.
    edited: HashSet<u64>,
    pub(super) is_complete: bool,
    next_cookie: Option<u64>,
    entry_bytes: usize,
    missing: HashMap<Bytes, Misses>,
    missing_bytes: usize,
}

impl Directory {
    pub(super) fn empty() -> Self {
        Self {
            is_complete: true,
            ..Self::default()
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.entry_bytes + self.missing_bytes + self.edited_bytes()
    }

    fn edited_bytes(&self) -> usize {
        self.edited.len() * size_of::<u64>()
    }

    /// The name may exist from now on, and the listing is outdated.
    pub(super) fn edit(&mut self, name: &[u8]) {
        if self.edited_bytes() > DIRECTORY_BYTES_MAX {
            *self = Self::default();
        }
        if self.missing.remove(name).is_some() {
            self.missing_bytes -= ENTRY_BYTES + name.len();
        }
        self.edited.insert(self.edited.hasher().hash_one(name));
    }

    fn last_cookie(&self) -> u64 {
        self.entries.last().map_or(0, |entry| entry.cookie)
    }

    /// Adds a page if it continues what is known.
    pub(super) fn add_page(&mut self, ask: &v1::ReadDir, page: &v1::DirPage) {
        if ask.after == 0 && !self.edited.is_empty() {
            *self = Self::default();
        }
        let last = self.last_cookie();
        if ask.after > last || self.entry_bytes > DIRECTORY_BYTES_MAX {
            return;
        }
        for entry in page.entries.iter().filter(|entry| entry.cookie > last) {
            let name = detached(&entry.name);
            self.entry_bytes += ENTRY_BYTES + name.len();
            self.names.insert(name.clone(), self.entries.len());
            self.entries.push(Entry {
                name,
                ino: entry.ino,
                kind: entry.kind,
                cookie: entry.cookie,
            });
        }
        self.is_complete |= page.end;
        self.next_cookie = page.next_cookie;
    }

    pub(super) fn page(&self, after: u64, entries_max: usize) -> Option<v1::DirPage> {
        let rest = &self.entries[self.entries.partition_point(|it| it.cookie <= after)..];
        let listed = |entry: &Entry| v1::DirEntry {
            name: entry.name.clone(),
            ino: entry.ino,
            kind: entry.kind,
            cookie: entry.cookie,
            ..v1::DirEntry::default()
        };
        (self.edited.is_empty() && (self.is_complete || !rest.is_empty())).then(|| v1::DirPage {
            entries: rest.iter().take(entries_max).map(listed).collect(),
            end: self.is_complete && rest.len() <= entries_max,
            dir: None,
            terms: None,
            covers_attributes: false,
            next_cookie: self.next_cookie,
        })
    }

    pub(super) fn add_missing(&mut self, name: &[u8]) {
        if self.missing.contains_key(name) {
            return;
        }
        if self.missing.len() >= MISSING_MAX {
            (self.missing, self.missing_bytes) = (HashMap::new(), 0);
        }
        self.missing_bytes += ENTRY_BYTES + name.len();
        self.missing.insert(detached(name), Misses::default());
    }

    pub(super) fn lacks(&self, name: &[u8]) -> bool {
        // Listings leave out the two names that every directory has.
        let is_unlisted = self.is_complete && !matches!(name, b"" | b"." | b"..");
        let is_edited = || self.edited.contains(&self.edited.hasher().hash_one(name));
        self.missing.contains_key(name)
            || is_unlisted && !self.names.contains_key(name) && !is_edited()
    }

    /// Counts a miss of a name that the directory lacks. Returns whether the name is hot, which
    /// means that each of its last misses came `within` this time of the one before.
    pub(super) fn count_miss(&mut self, name: &[u8], within: Duration, now: Instant) -> bool {
        self.add_missing(name);
        let misses = self.missing.get_mut(name).expect("it was just added");
        misses.in_a_row = match misses.until > Some(now) {
            true => misses.in_a_row.saturating_add(1),
            false => 1,
        };
        let is_hot = misses.in_a_row >= HOT_MISSES;
        // The kernel does not ask about a hot name for that long.
        misses.until = Some(now + within * (1 + u32::from(is_hot)));
        is_hot
    }
}
