//! What a session knows under its read leases: files that it can open, and names that it can list
//! or deny, without asking the leader. Pure.
//!
//! Only responses that carry a lease are kept, and they are kept in the order of the stream, so
//! nothing here is older than its lease. Forgetting is always safe: the leader still counts the
//! lease, and its recall is answered regardless.
//!
//! A directory's lease may outlast the session's own commands. A name is then no longer denied from
//! the moment at which a command names it, because others may see the change before its reply comes.

mod calls;
mod directory;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::Position;
use heliofs_proto::limits::KERNEL_SLACK;
use heliofs_proto::v1::{self, FileKind, command::Op, request, response};
use lru::LruCache;
use prost::Message;

use self::directory::Directory;
use super::position_of;

/// Memory for all leases: about 100,000 files that are stored in the bucket.
const BYTES_MAX: usize = 32 << 20;

/// What an entry of a map costs besides its content.
const ENTRY_BYTES: usize = 96;

/// How long a kernel may deny a name without asking. Nothing is taken back from it, because that
/// needs a directory lock that a request may hold while it waits for another client's lease. A
/// recall waits instead, so this is short.
const LEND_FOR: Duration = Duration::from_millis(50);

/// How long a recall waits after a name was lent.
pub(super) const LENT_FOR: Duration = LEND_FOR.saturating_add(KERNEL_SLACK);

enum Known {
    /// An encoded `Opened`. That is compact, and does not keep the buffer of its frame alive.
    File(Box<[u8]>),
    Directory(Box<Directory>),
}

struct Lease {
    at: Position,
    known: Known,
}

impl Lease {
    fn bytes(&self) -> usize {
        ENTRY_BYTES
            + match &self.known {
                Known::File(encoded) => encoded.len(),
                Known::Directory(directory) => directory.bytes(),
            }
    }
}

/// See the module.
pub(super) struct ReadLeases {
    leases: LruCache<u64, Lease>,
    bytes: usize,
    /// Directories in which the kernel may deny names, and until when.
    lent: HashMap<u64, Instant>,
    /// Those of them that have been recalled.
    owed: Vec<u64>,
}

impl Default for ReadLeases {
    fn default() -> Self {
        Self {
            leases: LruCache::unbounded(),
            bytes: 0,
            lent: HashMap::new(),
            owed: Vec::new(),
        }
    }
}

impl ReadLeases {
    /// Keeps a response that came with a lease.
    pub(super) fn granted(&mut self, asked: &request::Body, response: &v1::Response) {
        let at = position_of(response);
        match (asked, &response.body) {
            (_, Some(response::Body::Opened(opened))) => self.keep_file(opened, at),
            (_, Some(response::Body::Extents(page))) => {
                let opened = v1::Opened {
                    attr: page.attr,
                    extents: Some(page.clone()),
                    ..v1::Opened::default()
                };
                self.keep_file(&opened, at);
            }
            (request::Body::ReadDir(ask), Some(response::Body::DirPage(page))) => {
                self.keep_names(ask.ino, at, |it| it.add_page(ask, page));
            }
            (request::Body::Lookup(ask), _) if response.error() == FsError::NotFound => {
                self.keep_names(ask.parent, at, |it| it.add_missing(&ask.name));
            }
            (request::Body::Command(command), Some(response::Body::Reply(reply)))
                if let Some(file) = command.op.as_ref().and_then(Op::written_from_start) =>
            {
                self.keep_written(file, reply);
            }
            (_, Some(response::Body::Reply(reply))) if let Some(made) = reply.attr => {
                let at = reply.position.unwrap_or_default().into();
                self.keep_names(made.ino, at, |it| *it = Directory::empty());
            }
            _ => {}
        }
    }

    /// A command of this session may take effect from now on.
    pub(super) fn editing(&mut self, op: &Op) {
        for (parent, name) in op.entries() {
            if let Some((_, at)) = self.directory(parent) {
                self.keep_names(parent, at, |it| it.edit(name));
            }
        }
    }

    /// That command has its reply. Returns whether it has removed a name, which is denied again.
    pub(super) fn edited(&mut self, op: &Op, response: &v1::Response) -> bool {
        let Some(response::Body::Reply(reply)) = &response.body else {
            return false;
        };
        // A rename between two links of one file does nothing.
        let has_one_name = |it: v1::Attr| it.nlink == 1 || it.kind() == FileKind::Directory;
        let removes_first = match op {
            _ if reply.error() != FsError::None => false,
            Op::Unlink(_) => true,
            Op::Rename(op) => !op.exchange && reply.attr.is_some_and(has_one_name),
            _ => false,
        };
        let at = Position::from(reply.position.unwrap_or_default());
        for (index, (parent, name)) in op.entries().into_iter().enumerate() {
            // Replies come in any order, so a later command may have made the name again.
            if self.directory(parent).is_some_and(|(_, known)| known <= at) {
                self.keep_names(parent, at, |it| {
                    it.edit(name);
                    if removes_first && index == 0 {
                        it.add_missing(name);
                    }
                });
            }
        }
        removes_first
    }

    fn keep_file(&mut self, opened: &v1::Opened, at: Position) {
        // Nobody says when a mirror's bucket has got the segments that it lacks.
        let is_local = |page: &v1::ExtentPage| page.elsewhere.is_empty();
        if let Some(attr) = opened.attr
            && opened.extents.as_ref().is_some_and(is_local)
        {
            let known = Known::File(opened.encode_to_vec().into());
            self.put(attr.ino, Lease { at, known });
        }
    }

    /// Keeps what an open of the file would return right after its commit.
    fn keep_written(&mut self, file: &v1::FileCommit, reply: &v1::Reply) {
        let at = Position::from(reply.position.unwrap_or_default());
        let attr = reply.files.first().and_then(|it| it.attr);
        let attr = attr.filter(|it| it.size == file.size_min);
        let committed = |extent: &v1::Extent| v1::Extent {
            seq: at.seq,
            ..extent.clone()
        };
        let opened = v1::Opened {
            attr,
            extents: Some(v1::ExtentPage {
                extents: file.extents.iter().map(committed).collect(),
                complete_to: u64::MAX,
                attr,
                ..v1::ExtentPage::default()
            }),
            ..v1::Opened::default()
        };
        self.keep_file(&opened, at);
    }

    fn keep_names(&mut self, ino: u64, at: Position, add: impl FnOnce(&mut Directory)) {
        let mut directory = match self.take(ino).map(|lease| lease.known) {
            Some(Known::Directory(directory)) => directory,
            _ => Box::default(),
        };
        add(&mut directory);
        let known = Known::Directory(directory);
        self.put(ino, Lease { at, known });
    }

    fn take(&mut self, ino: u64) -> Option<Lease> {
        let lease = self.leases.pop(&ino)?;
        self.bytes -= lease.bytes();
        Some(lease)
    }

    fn put(&mut self, ino: u64, lease: Lease) {
        self.take(ino);
        self.bytes += lease.bytes();
        self.leases.put(ino, lease);
        while self.bytes > BYTES_MAX
            && let Some((_, oldest)) = self.leases.pop_lru()
        {
            self.bytes -= oldest.bytes();
        }
    }

    pub(super) fn has(&self, ino: u64) -> bool {
        self.leases.contains(&ino)
    }

    /// The response that an open of the file would get.
    pub(super) fn file(&mut self, ino: u64) -> Option<(v1::Opened, Position)> {
        let lease = self.leases.get(&ino)?;
        let Known::File(encoded) = &lease.known else {
            return None;
        };
        let opened = v1::Opened::decode(&encoded[..]).expect("it was encoded here");
        Some((opened, lease.at))
    }

    fn directory(&mut self, ino: u64) -> Option<(&mut Directory, Position)> {
        let lease = self.leases.get_mut(&ino)?;
        match &mut lease.known {
            Known::Directory(directory) => Some((directory, lease.at)),
            Known::File(_) => None,
        }
    }

    /// A page of a listing, without attributes.
    pub(super) fn page(
        &mut self,
        ino: u64,
        after: u64,
        entries_max: usize,
    ) -> Option<(v1::DirPage, Position)> {
        let (directory, at) = self.directory(ino)?;
        Some((directory.page(after, entries_max)?, at))
    }

    pub(super) fn knows_all_names(&mut self, ino: u64) -> bool {
        self.directory(ino).is_some_and(|(it, _)| it.is_complete)
    }

    pub(super) fn is_missing(&mut self, parent: u64, name: &[u8]) -> bool {
        self.directory(parent).is_some_and(|(it, _)| it.lacks(name))
    }

    /// Counts a miss. Returns how long a kernel may deny the name, which is at most `lease_left`.
    /// Only a name that is asked for in a tight loop is worth the delay of a later recall.
    pub(super) fn lend(
        &mut self,
        (parent, name): (u64, &[u8]),
        lease_left: Duration,
        now: Instant,
    ) -> Duration {
        if !self.is_missing(parent, name) {
            return Duration::ZERO;
        }
        let (mut is_hot, at) = (false, self.leases.peek(&parent).map(|it| it.at));
        self.keep_names(parent, at.unwrap_or_default(), |directory| {
            is_hot = directory.count_miss(name, LEND_FOR, now);
        });
        if !is_hot {
            return Duration::ZERO;
        }
        self.lent.insert(parent, now + LENT_FOR);
        LEND_FOR.min(lease_left)
    }

    /// The leader no longer reports changes of the inode, or has reported one.
    pub(super) fn forget(&mut self, ino: u64) {
        self.take(ino);
    }

    /// Returns whether the lease can be returned at once. Otherwise [`Self::due`] yields it.
    pub(super) fn recall(&mut self, ino: u64, now: Instant) -> bool {
        self.take(ino);
        let is_lent = self.lent.get(&ino).is_some_and(|until| now < *until);
        self.owed.extend(is_lent.then_some(ino));
        !is_lent
    }

    /// Takes the recalled leases that no kernel uses any more.
    pub(super) fn due(&mut self, now: Instant) -> Vec<u64> {
        self.lent.retain(|_, until| now < *until);
        let is_due = |ino: &mut u64| !self.lent.contains_key(ino);
        self.owed.extract_if(.., is_due).collect()
    }

    /// Until when a kernel may deny names. The next hello says that no lease is in use.
    pub(super) fn lent_until(&self) -> Option<Instant> {
        self.lent.values().max().copied()
    }

    /// The stream has ended, and its leases with it.
    pub(super) fn clear(&mut self) {
        *self = Self {
            lent: std::mem::take(&mut self.lent),
            ..Self::default()
        };
    }
}

/// A copy that does not keep the buffer of its frame alive.
fn detached(name: &[u8]) -> Bytes {
    Bytes::copy_from_slice(name)
}

#[cfg(test)]
mod tests;
