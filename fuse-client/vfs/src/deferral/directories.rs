//! The content of the directories that are delegated to this mount, and the operations deferred there.
//!
//! A delegated directory was created by this mount or listed with its grant, and no other client can
//! look into it. All its names are therefore pinned in the name cache, and operations on them are
//! acknowledged at once. They wait in the queue, leave one batch at a time, and take effect in order.
//!
//! An inode here is a delegated directory, or has all its names in such directories. Its attributes
//! are known here until a command that is not deferred changes it. The state does no I/O: `local`
//! runs the operations, and `requests` asks for delegations.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use heliofs_proto::ids::{Position, SessionId};
use heliofs_proto::v1::{self, FileKind, change::Op};
use meta_client::Recalled;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::queue::Queue;
use super::queue::rejection::{Rejected, reject};
use crate::cache::meta_cache::pinned::{Entries, Entry, Pins};
use crate::errno::Errno;
use crate::recovery::ledger::{Flag, Ledger};
use crate::types::{Caller, LocalInode, NewNode};

pub use super::queue::Queued;

mod changes;
mod holding;
pub(super) mod local;
pub(super) mod requests;
mod terms;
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

impl<T> Plan<T> {
    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Plan<U> {
        match self {
            Self::Answered(result) => Plan::Answered(convert(result)),
            Self::Wait => Plan::Wait,
            Self::Usual => Plan::Usual,
        }
    }
}

#[derive(Debug, Default)]
struct Directory {
    /// When it was last used, by [`State::uses`].
    used: u64,
    /// Others may have used it before it was leased.
    was_shared: bool,
    terms: v1::Terms,
    listing: holding::Listing,
}

#[derive(Debug)]
struct Node {
    /// `None`: asked for in the usual way.
    attr: Option<v1::Attr>,
    /// The leased directory that has its first name; 0: the one that does is not leased.
    parent: u64,
    /// Up to here all is known that others have done to it; 0: it was made here.
    known_seq: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub struct State {
    directories: HashMap<u64, Directory>,
    nodes: HashMap<u64, Node>,
    /// The names in these directories.
    pub(crate) pins: Pins,
    uses: u64,
    pub(crate) queue: Queue,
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
    pub(crate) ledger: Arc<Ledger>,
    /// Which directories are worth asking for.
    pub(crate) policy: holding::DelegationPolicy,
    limits: terms::Limits,
    /// The number of the newest operation that removes a name.
    last_removal: u64,
    /// The newest deferred link, and its number.
    last_link: Option<(u64, v1::Link)>,
    /// The cluster's lease on the fence marker is about to end, so nothing may be deferred.
    pub(crate) is_fenced: bool,
    /// A batch is being retried because the volume is read-only.
    pub(crate) is_read_only: bool,
}

// Released code relies on these, and the private fields no longer imply them.
impl std::panic::UnwindSafe for State {}
impl std::panic::RefUnwindSafe for State {}

pub use self::DelegatedDirectories as Ahead;

/// The state, and what wakes those who wait for it to change.
#[derive(Debug, Default)]
pub struct DelegatedDirectories {
    state: Mutex<State>,
    /// Counts changes that somebody may wait for.
    moved: watch::Sender<u64>,
    /// Rung when there is something to send.
    pub(crate) work: tokio::sync::Notify,
}

impl DelegatedDirectories {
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

    pub(crate) fn inode(&self, ino: u64) -> LocalInode {
        let state = self.lock();
        LocalInode {
            attr: state.known(ino),
            parent: state.parent_of(ino),
            at: state.at,
            is_pending: state.is_pending(ino),
            is_unopened: state.is_unopened(ino),
            is_requested: state.policy.is_asked(ino),
        }
    }

    /// Gives all directories back, since they can't be relied on.
    pub fn suspend(&self) {
        self.lock().suspend();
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
        self.directories.is_empty() && self.queue.pending().len() == 0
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
        self.queue.last_on(&[ino]) != 0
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
        self.granted_on(session, attr, None, at);
    }

    /// Like [`State::granted`], with the terms of the grant. Returns `false` if they are outdated,
    /// and the delegation is to be returned.
    pub(crate) fn granted_on(
        &mut self,
        session: SessionId,
        attr: v1::Attr,
        terms: Option<v1::Terms>,
        at: Position,
    ) -> bool {
        if self.session != Some(session) {
            self.session = Some(session);
            self.inos.clear();
            self.limits.reset();
        }
        if !self.saw_terms(terms) {
            return false;
        }
        self.saw(at);
        let ino = attr.ino;
        let directory = Directory {
            terms: terms.unwrap_or_default(),
            ..Directory::default()
        };
        self.directories.insert(ino, directory);
        self.pins.pin(ino, Entries::new(), at);
        let node = Node {
            attr: Some(attr),
            parent: self.parent_of(ino).unwrap_or(0),
            known_seq: at.seq,
        };
        self.nodes.insert(ino, node);
        self.use_directory(ino);
        true
    }

    /// See [`DelegatedDirectories::suspend`].
    fn suspend(&mut self) {
        let leased = self.leased();
        self.suspended |= !leased.is_empty();
        self.give_back(leased);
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

    /// Directories cannot be returned while the volume is read-only, but nobody changes them then.
    fn reads_wait(&self) -> bool {
        self.is_frozen() && (self.suspended || !self.is_read_only)
    }

    /// One of [`State::returning`] is given back.
    pub fn returned(&mut self, recall: Recalled) {
        self.dropped(recall.ino);
        self.returning.remove(&recall);
        self.suspended &= self.is_frozen();
    }

    /// The directory is not leased any more. Nothing about it may be under way.
    pub fn dropped(&mut self, ino: u64) {
        if self.directories.remove(&ino).is_none() {
            return;
        }
        for entry in self.pins.unpin(ino).values() {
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
        if self.directories.len() <= DIRECTORIES_MAX && self.pins.names() <= NAMES_MAX {
            return Vec::new();
        }
        let directories = self.directories.iter();
        let mut all: Vec<_> = directories.map(|(ino, it)| (it.used, *ino)).collect();
        all.sort_unstable();
        let (mut directories, mut names) = (all.len(), self.pins.names());
        let mut surplus = Vec::new();
        for (_, ino) in all {
            if directories <= DIRECTORIES_MAX * 3 / 4 && names <= NAMES_MAX * 3 / 4 {
                break;
            }
            directories -= 1;
            names -= self.pins.read(ino, Entries::len).unwrap_or(0);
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
        self.has_settled(self.mark())
    }

    /// Changes that were answered and not sent.
    pub fn queued(&self) -> usize {
        self.queue.unsent()
    }

    /// What has to be settled for everything that was answered until now to be.
    pub fn mark(&self) -> u64 {
        self.queue.last_deferred()
    }

    /// As [`State::mark`], for what concerns these inodes; 0: nothing does.
    pub fn mark_of(&self, inos: &[u64]) -> u64 {
        self.queue.last_on(inos)
    }

    /// Whether the outcome of the changes up to `mark` is known.
    pub fn has_settled(&self, mark: u64) -> bool {
        mark <= self.mark() && self.queue.is_done_up_to(mark)
    }

    /// Somebody waits for changes to be settled (1), or does no longer (-1).
    pub fn waits(&mut self, change: isize) {
        if change > 0 {
            self.queue.hurry();
        }
    }

    /// When what is queued is to be sent at the latest; `None`: at once. Nothing is queued: `Err`.
    #[expect(clippy::result_unit_err, reason = "there is nothing to say")]
    pub fn due(&self, batch: usize, gather: std::time::Duration) -> Result<Option<Instant>, ()> {
        self.queue.due(batch, gather).ok_or(())
    }

    /// Takes up to `count` changes to be sent.
    pub fn take(&mut self, count: usize) -> Vec<Queued> {
        self.queue.take(count, Instant::now())
    }

    /// Changes took effect at `at`, in the order in which they were taken. Returns attributes that are known now, and
    /// directories that were made by them and still are.
    pub fn took_effect(&mut self, changes: &[Queued], at: Position) -> (Vec<v1::Attr>, Vec<u64>) {
        self.saw(at);
        let (mut known, mut made) = (Vec::new(), Vec::new());
        for queued in changes {
            if let Some(commit) = queued.commit()
                && let Some(attr) = self.attr_mut(commit.ino)
            {
                attr.data_seq = at.seq;
            }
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
            self.queue.resolve(queued.number, Ok(()));
            self.queue.finish(queued.number);
            let done = queued
                .all_inos()
                .filter(|ino| !self.suspended && !self.is_pending(*ino));
            known.extend(done.filter_map(|ino| self.known(ino)));
        }
        self.queue.trim_log();
        (known, made)
    }

    fn attr_mut(&mut self, ino: u64) -> Option<&mut v1::Attr> {
        self.nodes.get_mut(&ino)?.attr.as_mut()
    }

    /// The first of the changes that were `taken` is rejected, or `all` changes are. Those that
    /// depend on it are lost too, and the others are sent again. Whatever was known here is
    /// forgotten. Returns the lost changes and the directories that were delegated.
    pub fn refused_from(
        &mut self,
        taken: &[Queued],
        all: bool,
        errno: Errno,
    ) -> (Vec<Queued>, Vec<u64>) {
        let rejected = match all {
            true => Rejected::All,
            false => Rejected::One(taken.first().map_or(0, |first| first.number)),
        };
        self.reject(rejected, errno)
    }

    /// See [`State::refused_from`].
    pub(crate) fn reject(&mut self, rejected: Rejected, errno: Errno) -> (Vec<Queued>, Vec<u64>) {
        let parent_of = |ino| Some(self.nodes.get(&ino)?.parent).filter(|it| *it != 0);
        let lost = reject(&mut self.queue, &self.ledger, (rejected, errno), parent_of);
        let leased = self.leased();
        self.directories.clear();
        self.nodes.clear();
        self.queue.forget_trees();
        for ino in &leased {
            self.pins.unpin(*ino);
        }
        self.inos.clear();
        (lost, leased)
    }

    /// Nothing is under way: all before the first change that waits has its outcome.
    #[deprecated(note = "`took_effect` and `refused_from` finish what was sent")]
    pub fn settle_before_queue(&mut self) {
        self.queue.finish_sent();
    }

    /// Inodes and directories of which answered changes were lost, and those of which it isn't known yet.
    pub fn lost(&self) -> Vec<u64> {
        let lost = self.ledger.with(Flag::Unmount).into_iter();
        lost.chain(self.queue.pending()).collect()
    }

    /// Inodes and directories of which changes were answered that have no outcome yet.
    pub fn unsettled(&self) -> Vec<u64> {
        self.queue.pending().collect()
    }

    /// The numbers that were reserved may not be what the cluster knows.
    pub fn forget_inos(&mut self) {
        self.inos.clear();
    }

    /// The error that `fsync` has yet to report for lost changes of this inode or of names in it.
    pub fn failure(&self, ino: u64) -> Option<Errno> {
        self.ledger.check(ino, Flag::Flush).err()
    }

    /// Like [`State::failure`], but the error counts as reported.
    #[deprecated(note = "use `Fs::sync` or `Fs::sync_dir`")]
    pub fn failure_once(&mut self, ino: u64) -> Option<Errno> {
        self.ledger.report(ino, &[Flag::Flush]).err()
    }

    // ---- what is known

    /// The inode's attributes, if they are known here, as of [`State::at`].
    pub fn attr(&self, ino: u64) -> Plan<v1::Attr> {
        match self.nodes.get(&ino) {
            Some(_) if self.reads_wait() => Plan::Wait,
            _ => self.known(ino).map_or(Plan::Usual, Plan::Answered),
        }
    }

    /// As [`State::attr`], also while leases are being given back: nothing else is true before that is done.
    pub fn known(&self, ino: u64) -> Option<v1::Attr> {
        self.nodes.get(&ino)?.attr
    }

    /// Whether a deferred link has given the file a second name.
    pub(crate) fn has_two_names(&self, ino: u64) -> bool {
        self.known(ino)
            .is_some_and(|attr| attr.kind() == FileKind::File && attr.nlink > 1)
    }

    /// Whether only this mount can know the file, and the server has it; with its attributes, unless they are asked for in the usual
    /// way.
    pub fn unseen(&self, ino: u64) -> Option<Option<v1::Attr>> {
        let node = self.nodes.get(&ino)?;
        let is_made = |attr: v1::Attr| attr.kind() == FileKind::File && attr.data_seq != 0;
        let is_covered =
            !self.is_frozen() && self.is_leased(node.parent) && !self.has_two_names(ino);
        (is_covered && node.attr.is_none_or(is_made)).then_some(node.attr)
    }

    /// What a leased directory's name stands for; the attributes are `None` when they are asked for in the usual way.
    pub fn lookup(&mut self, parent: u64, name: &[u8]) -> Plan<Option<(u64, Option<v1::Attr>)>> {
        if !self.is_leased(parent) {
            return Plan::Usual;
        }
        if self.reads_wait() {
            return Plan::Wait;
        }
        let found = self.pins.get(parent, name).map(|entry| entry.ino);
        self.use_directory(parent);
        Plan::Answered(found.map(|ino| (ino, self.known(ino))))
    }

    /// Of an entry of a leased directory's listing: what became of it, and its attributes as far as they are known here. `None`:
    /// the directory is not leased.
    pub fn listed(&self, parent: u64, name: &[u8], ino: u64) -> Option<(Listed, Option<v1::Attr>)> {
        let entry = self.pins.read(parent, |it| it.get(name).copied())?;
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
            if self.has_two_names(*ino) {
                // Without its attributes, it would pass for a file with one name.
                self.nodes.remove(ino);
            } else if !self.directories.contains_key(ino)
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

    /// Directory and name of each inode that is in a leased directory or was never created.
    pub fn names(&self) -> HashMap<u64, (u64, Bytes)> {
        let mut names = self.ledger.uncreated();
        for &parent in self.directories.keys() {
            self.pins.read(parent, |entries| {
                names.extend(
                    entries
                        .iter()
                        .map(|(name, it)| (it.ino, (parent, name.clone()))),
                );
            });
        }
        names
    }

    /// The leased directory that names this inode.
    pub fn parent_of(&self, ino: u64) -> Option<u64> {
        let parent = self.nodes.get(&ino)?.parent;
        (parent != 0).then_some(parent)
    }
}

/// The name that a change creates.
pub(crate) fn new_name(change: &v1::Change) -> Option<(u64, Bytes)> {
    match change.op.as_ref()? {
        Op::Create(op) => Some((op.parent, op.name.clone())),
        Op::Link(op) => Some((op.parent, op.name.clone())),
        Op::Rename(op) => Some((op.new_parent, op.new_name.clone())),
        Op::Unlink(_) | Op::SetAttr(_) | Op::Commit(_) => None,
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
            Some(Op::SetAttr(_) | Op::Commit(_)) | None => [0, 0],
        };
        parents.into_iter().filter(|ino| *ino != 0)
    }

    /// Everything that it is about.
    pub(crate) fn all_inos(&self) -> impl Iterator<Item = u64> {
        self.parents().chain(self.inos.iter().copied())
    }

    /// The name that it creates.
    pub(crate) fn new_name(&self) -> Option<(u64, Bytes)> {
        new_name(&self.change)
    }

    /// The data that it commits.
    pub(crate) fn commit(&self) -> Option<&v1::FileCommit> {
        match &self.change.op {
            Some(Op::Commit(commit)) => Some(commit),
            _ => None,
        }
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
