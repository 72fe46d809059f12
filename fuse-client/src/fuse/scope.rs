//! Describes what a request touches, and what remains of it if its caller stops waiting.

use bytes::Bytes;
use fuser::{FileHandle, INodeNo, LockOwner};

/// How a request behaves when it is interrupted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Kind {
    /// Leaves no effect.
    #[default]
    Query,
    /// Fills the page cache. An error would raise SIGBUS in a program that has mapped the file.
    PageRead,
    /// A write, which is cancelled without effect. After EINTR, stdio would drop its buffer.
    Write,
    /// A sync, which can be repeated.
    Sync,
    /// The sync that completes an O_SYNC write. After EINTR the program would write the data twice.
    SyncOfWrite,
    /// A blocking lock, which is cancelled without effect.
    LockWait,
    /// A mutation, which completes in the background once it has begun.
    Change,
    /// A mutation that a retry would undo: RENAME_EXCHANGE.
    Exchange,
    /// A close or an unlock, which always completes.
    Close,
    /// The end of a handle. No program waits for it.
    Release,
}

/// No request names more than two inodes, directory entries or handles.
type Pair<T> = [Option<T>; 2];

fn push<T>(pair: &mut Pair<T>, item: T) {
    pair[usize::from(pair[0].is_some())] = Some(item);
}

fn overlap<T: PartialEq>(one: &Pair<T>, other: &Pair<T>) -> bool {
    one.iter()
        .any(|item| item.is_some() && other.contains(item))
}

/// See the module.
#[derive(Default)]
pub(super) struct Scope {
    pub(super) kind: Kind,
    /// The first inode that the request names.
    pub(super) subject: Option<u64>,
    pub(super) inodes: Pair<u64>,
    pub(super) names: Pair<(u64, Bytes)>,
    handles: Pair<u64>,
    /// The inode and the owner whose locks the request changes.
    locks: Option<(u64, u64)>,
}

impl Scope {
    pub(super) fn of(kind: Kind) -> Self {
        Self {
            kind,
            ..Self::default()
        }
    }

    /// A query about an inode, which may overtake abandoned requests.
    pub(super) fn about(ino: INodeNo) -> Self {
        Self {
            subject: Some(ino.0),
            ..Self::default()
        }
    }

    pub(super) fn inode(mut self, ino: INodeNo) -> Self {
        self.subject.get_or_insert(ino.0);
        push(&mut self.inodes, ino.0);
        self
    }

    /// A change of a name also touches its directory, but a lookup does not.
    pub(super) fn name(mut self, parent: INodeNo, name: &Bytes) -> Self {
        push(&mut self.names, (parent.0, name.clone()));
        if self.mutates() {
            self.inode(parent)
        } else {
            self
        }
    }

    pub(super) fn handle(mut self, handle: FileHandle) -> Self {
        push(&mut self.handles, handle.0);
        self
    }

    pub(super) fn locks(mut self, ino: INodeNo, owner: LockOwner) -> Self {
        self.locks = Some((ino.0, owner.0));
        self
    }

    pub(super) fn mutates(&self) -> bool {
        matches!(self.kind, Kind::Change | Kind::Exchange)
    }

    /// Whether this request must not overtake the abandoned request `earlier`.
    pub(super) fn follows(&self, earlier: &Self, same_process: impl FnOnce() -> bool) -> bool {
        if self.kind == Kind::Release {
            return overlap(&self.handles, &earlier.handles);
        }
        if self.locks.is_some() && self.locks == earlier.locks {
            return true;
        }
        // The next holder of a lock must see the changes that were made under it.
        let is_ordered = self.mutates()
            || matches!(
                self.kind,
                Kind::Write | Kind::Sync | Kind::SyncOfWrite | Kind::Close
            );
        earlier.mutates()
            && (overlap(&self.inodes, &earlier.inodes)
                || overlap(&self.names, &earlier.names)
                || is_ordered && same_process())
    }
}
