//! Directories that this mount has the write lease of: what is in them, and the changes that were answered ahead of the cluster.
//!
//! A leased directory was made by this mount, or listed when it was granted ([`holding`]), and nobody else can look into it. So all
//! of its names are known here, whatever becomes of them is decided here, and programs are answered at once. The changes wait in
//! [`State::queue`], leave in batches, one batch at a time, and take effect in the order in which they were answered.
//!
//! Pure but for the clock that is handed in: sending, waiting and giving leases back are the outbox's matter.
//!
//! An inode in here has exactly one name, in a leased directory (or is a leased directory). Its attributes are known here
//! ([`Node::attr`]) until something is proposed about it in the usual way; from then on they are asked for in the usual way.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use heliofs_proto::ids::{Position, SessionId};
use heliofs_proto::v1::{self, FileKind, change::Op};
use meta_client::Recalled;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::errno::Errno;
use crate::fs::Caller;
use crate::names::namespace::NewNode;

mod changes;
pub(crate) mod holding;
#[cfg(test)]
mod tests;

/// Changes that wait to be sent; beyond it programs wait. Eight batches keep the cluster busy, and whoever syncs waits for all of
/// them.
const QUEUE_MAX: usize = 512;

/// Leased directories, and names in all of them, beyond which those that were longest not used are given back.
const DIRECTORIES_MAX: usize = 4096;
const NAMES_MAX: usize = 300_000;

/// What an operation is to do.
#[derive(Debug)]
pub enum Plan<T> {
    /// It is answered.
    Answered(T),
    /// Wait until something has changed here, then try again.
    Wait,
    /// It goes the usual way.
    Usual,
}

/// A change that was answered.
#[derive(Clone, Debug)]
pub struct Queued {
    /// From 1, in the order of the answers.
    pub number: u64,
    /// What is sent.
    pub change: v1::Change,
    /// The inodes that it is about, beside the directories that it names.
    pub inos: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    ino: u64,
    kind: FileKind,
}

#[derive(Debug, Default)]
struct Directory {
    names: HashMap<Bytes, Entry>,
    /// When it was last used, by [`State::uses`].
    used: u64,
    /// Others may have used it before it was leased.
    was_shared: bool,
}

#[derive(Debug)]
struct Node {
    /// `None`: asked for in the usual way.
    attr: Option<v1::Attr>,
    /// The leased directory that names it; 0: the one that does is not leased.
    parent: u64,
    /// Up to here all is known that others have done to it; 0: it was made here.
    known_seq: u64,
}

/// What came of a deferred change, for whoever asks later.
#[derive(Clone, Copy, Debug)]
struct Failure {
    errno: Errno,
    /// An operation was refused because of it.
    told: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub struct State {
    directories: HashMap<u64, Directory>,
    nodes: HashMap<u64, Node>,
    /// Names in all of them.
    names: usize,
    uses: u64,
    /// Answered and not sent.
    queue: VecDeque<Queued>,
    /// When the first of them was answered.
    since: Option<Instant>,
    /// Changes that were ever answered, and those of them of which the outcome is known.
    answered: u64,
    settled: u64,
    /// The last change that is about an inode, or about names in a directory.
    pending: HashMap<u64, u64>,
    /// How many wait for changes to be settled: then they are not held back to be gathered.
    waiting: usize,
    /// Directories that are being given back, each with the recall to be answered (grant 0: none). Meanwhile nothing is answered here.
    returning: BTreeSet<Recalled>,
    /// They are given back since they can't be relied on: others may have been let in.
    suspended: bool,
    /// Inode numbers to be used.
    inos: VecDeque<Range<u64>>,
    /// The session that the leases and the numbers belong to.
    session: Option<SessionId>,
    /// The last change's time.
    time: i64,
    /// Everything that this mount was told reflects this position or an earlier one.
    at: Position,
    failures: HashMap<u64, Failure>,
    /// Which directories are worth asking for.
    pub(crate) wishes: holding::Wishes,
}

/// The state, and what wakes those who wait for it to change.
#[derive(Debug, Default)]
pub struct Ahead {
    state: Mutex<State>,
    /// Counts changes that somebody may wait for.
    moved: watch::Sender<u64>,
    /// Rung when there is something to send.
    pub(crate) work: tokio::sync::Notify,
}

impl Ahead {
    /// Locks the state.
    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Hears of changes from here on: take it before looking at the state.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.moved.subscribe()
    }

    /// Wakes whoever waits for the state to change.
    pub fn wake(&self) {
        self.moved.send_modify(|moved| *moved += 1);
    }

    /// Waits until `look` finds something.
    pub async fn until<T>(&self, mut look: impl FnMut(&mut State) -> Option<T>) -> T {
        let mut moved = self.watch();
        loop {
            if let Some(found) = look(&mut self.lock()) {
                return found;
            }
            moved.changed().await.expect("its sender is at hand");
        }
    }

    /// Gives all directories back, since they can't be relied on.
    pub fn suspend(&self) {
        let mut state = self.lock();
        let leased = state.leased();
        state.suspended |= !leased.is_empty();
        state.give_back(leased);
        self.wake();
    }

    /// Somebody else's change of `ino` has become known, and from here on the server does not tell what becomes of it: gives the
    /// directory back that it is known with.
    pub fn outdated(&self, ino: u64) {
        let mut state = self.lock();
        let directory = match state.nodes.get(&ino) {
            _ if state.is_leased(ino) => ino,
            // Attributes that are asked for in the usual way change in the usual way, too.
            Some(node) if node.attr.is_some() => node.parent,
            _ => return,
        };
        state.give_back([directory]);
        self.wake();
    }
}

/// What became of a listed entry since it was read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Listed {
    /// Nothing.
    Same,
    /// The name, or the inode, is still in the directory, but not together.
    Moved,
    /// Neither is.
    Gone,
}

impl State {
    /// Whether nothing is leased, and nothing under way: the usual way is the only one.
    pub fn is_idle(&self) -> bool {
        self.directories.is_empty() && self.pending.is_empty() && self.failures.is_empty()
    }

    /// Whether this mount has the directory's write lease.
    pub fn is_leased(&self, ino: u64) -> bool {
        self.directories.contains_key(&ino)
    }

    /// Whether it has, or changes about it are under way that were answered when it had.
    pub fn is_known(&self, ino: u64) -> bool {
        self.is_leased(ino) || self.is_pending(ino)
    }

    /// Whether it has had it since it made the directory: nobody else expects anything there.
    pub fn was_never_shared(&self, ino: u64) -> bool {
        self.directories.get(&ino).is_some_and(|it| !it.was_shared)
    }

    /// Whether changes about the inode are under way.
    pub fn is_pending(&self, ino: u64) -> bool {
        self.pending.contains_key(&ino)
    }

    /// The position that answers of now reflect.
    pub fn at(&self) -> Position {
        self.at
    }

    /// An answer reflects this position.
    pub fn saw(&mut self, at: Position) {
        self.at = self.at.max(at);
    }

    // ---- leases

    /// The session granted the lease of a directory that it has just made, with these attributes, as of `at`.
    pub fn granted(&mut self, session: SessionId, attr: v1::Attr, at: Position) {
        if self.session != Some(session) {
            self.session = Some(session);
            self.inos.clear();
        }
        self.saw(at);
        let ino = attr.ino;
        self.directories.insert(ino, Directory::default());
        let node = Node {
            attr: Some(attr),
            parent: self.parent_of(ino).unwrap_or(0),
            known_seq: at.seq,
        };
        self.nodes.insert(ino, node);
        self.use_directory(ino);
    }

    /// The session that leases and numbers belong to.
    pub fn session(&self) -> Option<SessionId> {
        self.session
    }

    fn use_directory(&mut self, ino: u64) {
        self.uses += 1;
        if let Some(directory) = self.directories.get_mut(&ino) {
            directory.used = self.uses;
        }
    }

    /// These directories are to be given back; then wake who does that.
    pub fn give_back(&mut self, directories: impl IntoIterator<Item = u64>) {
        let unasked = |ino| Recalled { ino, grant: 0 };
        self.returning.extend(directories.into_iter().map(unasked));
    }

    /// As [`State::give_back`], of one that is recalled.
    pub fn recalled(&mut self, recall: Recalled) {
        self.returning.insert(recall);
    }

    /// What is to be given back.
    pub fn returning(&self) -> &BTreeSet<Recalled> {
        &self.returning
    }

    fn is_frozen(&self) -> bool {
        !self.returning.is_empty()
    }

    /// One of [`State::returning`] is given back.
    pub fn returned(&mut self, recall: Recalled) {
        self.dropped(recall.ino);
        self.returning.remove(&recall);
        self.suspended &= self.is_frozen();
    }

    /// The directory is not leased any more. Nothing about it may be under way.
    pub fn dropped(&mut self, ino: u64) {
        let Some(directory) = self.directories.remove(&ino) else {
            return;
        };
        self.names -= directory.names.len();
        for entry in directory.names.values() {
            if !self.is_leased(entry.ino) {
                self.nodes.remove(&entry.ino);
            } else if let Some(node) = self.nodes.get_mut(&entry.ino) {
                node.parent = 0;
            }
        }
        match self.nodes.get_mut(&ino) {
            Some(node) if node.parent != 0 => node.attr = None,
            _ => drop(self.nodes.remove(&ino)),
        }
    }

    /// Leased directories.
    pub fn leased(&self) -> Vec<u64> {
        self.directories.keys().copied().collect()
    }

    /// Directories to be given back, since there are too many, or too much in them.
    pub fn surplus(&self) -> Vec<u64> {
        if self.directories.len() <= DIRECTORIES_MAX && self.names <= NAMES_MAX {
            return Vec::new();
        }
        let directories = self.directories.iter();
        let mut all: Vec<_> = directories.map(|(ino, it)| (it.used, *ino)).collect();
        all.sort_unstable();
        let (mut directories, mut names) = (all.len(), self.names);
        let mut surplus = Vec::new();
        for (_, ino) in all {
            if directories <= DIRECTORIES_MAX * 3 / 4 && names <= NAMES_MAX * 3 / 4 {
                break;
            }
            directories -= 1;
            names -= self.directories[&ino].names.len();
            surplus.push(ino);
        }
        surplus
    }

    // ---- what is under way

    /// Numbers for new inodes are running out.
    pub fn needs_inos(&self, least: u64) -> bool {
        let left = self.inos.iter().map(|range| range.end - range.start);
        !self.directories.is_empty() && left.sum::<u64>() < least
    }

    /// The session reserved numbers.
    pub fn reserved(&mut self, session: SessionId, inos: Range<u64>) {
        if self.session == Some(session) {
            self.inos.push_back(inos);
        }
    }

    /// All changes that were answered so far have an outcome.
    pub fn is_settled(&self) -> bool {
        self.settled == self.answered
    }

    /// Changes that were answered and not sent.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    /// What has to be settled for everything that was answered until now to be.
    pub fn mark(&self) -> u64 {
        self.answered
    }

    /// As [`State::mark`], for what concerns these inodes; 0: nothing does.
    pub fn mark_of(&self, inos: &[u64]) -> u64 {
        let marks = inos.iter().filter_map(|ino| self.pending.get(ino));
        marks.max().copied().unwrap_or(0)
    }

    /// Whether the outcome of the changes up to `mark` is known.
    pub fn has_settled(&self, mark: u64) -> bool {
        self.settled >= mark
    }

    /// Somebody waits for changes to be settled (1), or does no longer (-1).
    pub fn waits(&mut self, change: isize) {
        self.waiting = self.waiting.saturating_add_signed(change);
    }

    /// When what is queued is to be sent at the latest; `None`: at once. Nothing is queued: `Err`.
    #[expect(clippy::result_unit_err, reason = "there is nothing to say")]
    pub fn due(&self, batch: usize, gather: std::time::Duration) -> Result<Option<Instant>, ()> {
        match self.since {
            _ if self.queue.is_empty() => Err(()),
            Some(since) if self.waiting == 0 && self.queue.len() < batch => {
                Ok(Some(since + gather))
            }
            _ => Ok(None),
        }
    }

    /// Takes up to `count` changes to be sent.
    pub fn take(&mut self, count: usize) -> Vec<Queued> {
        let count = count.min(self.queue.len());
        let taken = self.queue.drain(..count).collect();
        self.since = (!self.queue.is_empty()).then(Instant::now);
        taken
    }

    /// Changes took effect at `at`, in the order in which they were taken. Returns attributes that are known now, and
    /// directories that were made by them and still are.
    pub fn took_effect(&mut self, changes: &[Queued], at: Position) -> (Vec<v1::Attr>, Vec<u64>) {
        self.saw(at);
        let (mut known, mut made) = (Vec::new(), Vec::new());
        for queued in changes {
            self.settled = self.settled.max(queued.number);
            if let Some(Op::Create(create)) = &queued.change.op {
                if let Some(attr) = self.attr_mut(create.ino) {
                    attr.data_seq = at.seq;
                }
                if self.is_leased(create.ino) {
                    made.push(create.ino);
                }
            }
        }
        for queued in changes {
            for ino in queued.all_inos() {
                if self.pending.get(&ino) == Some(&queued.number) {
                    self.pending.remove(&ino);
                    known.extend(self.known(ino).filter(|_| !self.suspended));
                }
            }
        }
        (known, made)
    }

    fn attr_mut(&mut self, ino: u64) -> Option<&mut v1::Attr> {
        self.nodes.get_mut(&ino)?.attr.as_mut()
    }

    /// Of the changes that were `taken`, the first is refused, and with it all that build on it: those that name an inode which a lost
    /// one names. `all`: every change is. The others wait to be sent again. Whatever was known here is forgotten. Returns the lost
    /// changes, and the directories that were leased.
    pub fn refused_from(
        &mut self,
        taken: &[Queued],
        all: bool,
        errno: Errno,
    ) -> (Vec<Queued>, Vec<u64>) {
        let mut spoilt: HashSet<u64> = taken.iter().take(1).flat_map(Queued::all_inos).collect();
        let unsettled = taken.iter().cloned().chain(std::mem::take(&mut self.queue));
        let mut lost = Vec::new();
        self.pending.clear();
        for queued in unsettled {
            if all || queued.all_inos().any(|ino| spoilt.contains(&ino)) {
                spoilt.extend(queued.all_inos());
                lost.push(queued);
            } else {
                self.pending
                    .extend(queued.all_inos().map(|ino| (ino, queued.number)));
                self.queue.push_back(queued);
            }
        }
        let failure = Failure { errno, told: false };
        self.failures
            .extend(spoilt.into_iter().map(|ino| (ino, failure)));
        let leased = self.leased();
        self.directories.clear();
        self.nodes.clear();
        self.names = 0;
        self.inos.clear();
        self.since = self.queue.front().map(|_| Instant::now());
        self.settle_before_queue();
        (lost, leased)
    }

    /// Nothing is under way: all before the first change that waits has its outcome.
    pub fn settle_before_queue(&mut self) {
        let next = self.queue.front();
        self.settled = next.map_or(self.answered, |next| next.number - 1);
    }

    /// Inodes and directories of which answered changes were lost, and those of which it isn't known yet.
    pub fn lost(&self) -> Vec<u64> {
        let known = self.failures.keys();
        known.chain(self.pending.keys()).copied().collect()
    }

    /// Inodes and directories of which changes were answered that have no outcome yet.
    pub fn unsettled(&self) -> Vec<u64> {
        self.pending.keys().copied().collect()
    }

    /// The numbers that were reserved may not be what the cluster knows.
    pub fn forget_inos(&mut self) {
        self.inos.clear();
    }

    /// What became of changes of this inode, or of names in this directory, that were answered and could not be made. For fsync,
    /// which says so every time.
    pub fn failure(&self, ino: u64) -> Option<Errno> {
        self.failures.get(&ino).map(|failure| failure.errno)
    }

    /// As [`State::failure`], for operations in a directory: said once. Never as what is true of the refused name only: after
    /// ESTALE or EEXIST the kernel would try again, and `rm -f` takes ENOENT for success.
    pub fn failure_once(&mut self, ino: u64) -> Option<Errno> {
        let failure = self.failures.get_mut(&ino)?;
        let errno = match failure.errno {
            errno @ (Errno::NOSPC | Errno::DQUOT | Errno::ROFS) => errno,
            _ => Errno::IO,
        };
        (!std::mem::replace(&mut failure.told, true)).then_some(errno)
    }

    // ---- what is known

    /// The inode's attributes, if they are known here, as of [`State::at`].
    pub fn attr(&self, ino: u64) -> Plan<v1::Attr> {
        match self.nodes.get(&ino) {
            Some(_) if self.is_frozen() => Plan::Wait,
            _ => self.known(ino).map_or(Plan::Usual, Plan::Answered),
        }
    }

    /// As [`State::attr`], also while leases are being given back: nothing else is true before that is done.
    pub fn known(&self, ino: u64) -> Option<v1::Attr> {
        self.nodes.get(&ino)?.attr
    }

    /// Whether only this mount can know the file, and the server has it; with its attributes, unless they are asked for in the usual
    /// way.
    pub fn unseen(&self, ino: u64) -> Option<Option<v1::Attr>> {
        let node = self.nodes.get(&ino)?;
        let is_made = |attr: v1::Attr| attr.kind() == FileKind::File && attr.data_seq != 0;
        let is_covered = !self.is_frozen() && self.is_leased(node.parent);
        (is_covered && node.attr.is_none_or(is_made)).then_some(node.attr)
    }

    /// What a leased directory's name stands for; the attributes are `None` when they are asked for in the usual way.
    pub fn lookup(&mut self, parent: u64, name: &[u8]) -> Plan<Option<(u64, Option<v1::Attr>)>> {
        let Some(directory) = self.directories.get(&parent) else {
            return Plan::Usual;
        };
        if self.is_frozen() {
            return Plan::Wait;
        }
        let found = directory.names.get(name).map(|entry| entry.ino);
        self.use_directory(parent);
        Plan::Answered(found.map(|ino| (ino, self.known(ino))))
    }

    /// Of an entry of a leased directory's listing: what became of it, and its attributes as far as they are known here. `None`:
    /// the directory is not leased.
    pub fn listed(&self, parent: u64, name: &[u8], ino: u64) -> Option<(Listed, Option<v1::Attr>)> {
        let entry = self.directories.get(&parent)?.names.get(name);
        let node = self.nodes.get(&ino);
        let listed = match entry {
            Some(entry) if entry.ino == ino => Listed::Same,
            // Another file took the name, or it has another name now, which the page may not have.
            Some(_) => Listed::Moved,
            None if node.is_some_and(|node| node.parent == parent) => Listed::Moved,
            None => Listed::Gone,
        };
        Some((listed, node.and_then(|node| node.attr)))
    }

    /// Something is proposed about these in the usual way: from here on their attributes are asked for in the usual way.
    pub fn ask_about(&mut self, inos: &[u64]) {
        for ino in inos {
            if !self.directories.contains_key(ino)
                && let Some(node) = self.nodes.get_mut(ino)
            {
                node.attr = None;
            }
        }
    }

    /// The leased directories that have to be given back before something is proposed in the usual way that changes names in
    /// these directories, or the directories.
    pub fn in_the_way(&self, directories: &[u64]) -> Vec<u64> {
        let leased = directories.iter().filter(|ino| self.is_leased(**ino));
        leased.copied().collect()
    }

    /// Directory and name of each inode in a leased directory.
    pub fn names(&self) -> HashMap<u64, (u64, Bytes)> {
        let names = self.directories.iter().flat_map(|(parent, directory)| {
            let names = directory.names.iter();
            names.map(|(name, entry)| (entry.ino, (*parent, name.clone())))
        });
        names.collect()
    }

    /// The leased directory that names this inode.
    pub fn parent_of(&self, ino: u64) -> Option<u64> {
        let parent = self.nodes.get(&ino)?.parent;
        (parent != 0).then_some(parent)
    }
}

impl Queued {
    /// The directories whose names it changes.
    pub fn parents(&self) -> impl Iterator<Item = u64> {
        let parents = match &self.change.op {
            Some(Op::Create(op)) => [op.parent, 0],
            Some(Op::Link(op)) => [op.parent, 0],
            Some(Op::Unlink(op)) => [op.parent, 0],
            Some(Op::Rename(op)) => [op.parent, op.new_parent],
            Some(Op::SetAttr(_)) | None => [0, 0],
        };
        parents.into_iter().filter(|ino| *ino != 0)
    }

    /// Everything that it is about.
    fn all_inos(&self) -> impl Iterator<Item = u64> {
        self.parents().chain(self.inos.iter().copied())
    }

    /// What loses its name.
    pub(crate) fn unnamed(&self) -> Option<u64> {
        match &self.change.op {
            Some(Op::Unlink(_)) => self.inos.first().copied(),
            Some(Op::Rename(_)) => self.inos.get(1).copied(),
            _ => None,
        }
    }
}
