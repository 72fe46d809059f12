//! What each kind of loss makes fail, and what ends that. Pure.

use crate::cause::Cause;
use crate::errno::Errno;

/// A call that has yet to report a loss, or a circumstance of the loss. The journal and the
/// snapshot store these numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flag {
    /// Every use of the file fails, except an open with O_TRUNC.
    Use = 0,
    /// The same, until the file is opened again after its last close.
    UseUntilReopened = 1,
    /// Reads fail, and so does an open for reading only.
    Read = 2,
    /// `rename` and `link` of the file fail, and `rename` of a directory above it.
    Publish = 3,
    /// The next write or `fsync` fails, so that no program continues after a gap.
    Write = 4,
    /// The next `fsync` fails even after a write has. PostgreSQL syncs in another process than the
    /// one that wrote, and starts its recovery only for an error of `fsync`.
    Fsync = 5,
    /// The next `fsync` fails, or a `close` or unlock that flushes.
    Flush = 6,
    /// The next `fsync` of the file's directory fails.
    FsyncParent = 7,
    /// The next `syncfs` fails.
    Syncfs = 8,
    /// The next `rename` of this directory, or of one above this inode, fails.
    RenameTree = 9,
    /// The next release of a write lock on this file fails.
    Unlock = 10,
    /// This directory has lost a file, so the first removal of each possible source fails.
    RemoveSource = 11,
    /// The unmount names the inode.
    Unmount = 12,
    /// `heliofs losses` names the inode.
    List = 13,
    /// The inode was never created.
    Uncreated = 14,
    /// The writer still had the file open, so its own descriptor reports the loss.
    WasOpen = 15,
    /// It had also locked the file, as a database does during a transaction.
    WasLocked = 16,
    /// It was locked with `flock`, so the next job has to open it, even if it cannot be read.
    IsLockFile = 17,
}

/// Nothing but the file's acknowledgement, removal or replacement ends these.
const DAMAGE: [Flag; 3] = [Flag::Read, Flag::Publish, Flag::Write];

/// These make the rule more lenient, so they must be true of every loss of the inode.
const CIRCUMSTANCES: [Flag; 3] = [Flag::WasOpen, Flag::WasLocked, Flag::IsLockFile];

/// Everything that one inode has lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Loss {
    flags: u32,
    pub(crate) cause: Cause,
    errno: Errno,
}

fn bits(flags: &[Flag]) -> u32 {
    flags.iter().fold(0, |bits, flag| bits | 1 << *flag as u32)
}

impl Loss {
    pub(crate) fn new(cause: Cause, errno: Errno, flags: &[Flag]) -> Self {
        Self {
            flags: bits(flags),
            cause,
            errno,
        }
    }

    /// The file may lack a part of its content.
    pub(crate) fn of_content(cause: Cause) -> Self {
        Self::new(cause, Errno::IO, &DAMAGE).with(&[Flag::Unmount, Flag::List])
    }

    /// A deferred operation on the inode, or on a name in it, did not take effect.
    pub(crate) fn of_operation(cause: Cause, errno: Errno) -> Self {
        let flags = [Flag::Flush, Flag::Syncfs, Flag::Unmount, Flag::List];
        Self::new(cause, errno, &flags)
    }

    /// A crash may have lost such an operation. A shell ignores the error of `close`, so that does
    /// not count as the report.
    pub(crate) fn of_crashed_operation() -> Self {
        Self::of_operation(Cause::Crash, Errno::IO)
            .without(&[Flag::Flush])
            .with(&[Flag::Write, Flag::Fsync, Flag::RenameTree])
    }

    /// A crash may have lost written data.
    pub(crate) fn of_crashed_data() -> Self {
        Self::of_content(Cause::Crash).with(&[Flag::Fsync, Flag::FsyncParent, Flag::Syncfs])
    }

    pub(crate) fn with(mut self, flags: &[Flag]) -> Self {
        self.flags |= bits(flags);
        self
    }

    pub(crate) fn without(mut self, flags: &[Flag]) -> Self {
        self.flags &= !bits(flags);
        self
    }

    fn only(mut self, flags: &[Flag]) -> Self {
        self.flags &= bits(flags);
        self
    }

    pub(crate) fn has(self, flag: Flag) -> bool {
        self.flags & bits(&[flag]) != 0
    }

    pub(super) fn is_over(self) -> bool {
        self.without(&CIRCUMSTANCES).flags == 0
    }

    pub(super) fn check(self, flags: &[Flag]) -> Result<(), Errno> {
        match self.errno {
            _ if self.flags & bits(flags) == 0 => Ok(()),
            Errno::NOSPC | Errno::DQUOT | Errno::ROFS => Err(self.errno),
            // Other verdicts are true of the rejected request only, not of the call that reports it.
            _ => Err(Errno::IO),
        }
    }

    /// The error of every use of a file whose data the cluster has rejected.
    pub(crate) fn rejection(self) -> Option<Errno> {
        (self.has(Flag::Use) || self.has(Flag::UseUntilReopened)).then_some(self.errno)
    }

    /// Both losses in one.
    pub(super) fn followed_by(self, later: Self) -> Self {
        let mut flags = self.flags | later.flags;
        for loss in [self, later] {
            if loss.has(Flag::Publish) {
                flags &= loss.flags | !bits(&CIRCUMSTANCES);
            }
        }
        let is_graver = self.rejection().is_some() && later.rejection().is_none();
        let described = if is_graver { self } else { later };
        Self { flags, ..described }
    }

    pub(super) fn acknowledged(self) -> Self {
        match self.cause {
            Cause::Crash | Cause::RejectedOperation => self.without(&DAMAGE),
            _ => self.without(&DAMAGE).without(&[Flag::Unmount]),
        }
    }

    pub(super) fn recovered(self) -> Self {
        let rest = self.without(&DAMAGE).without(&CIRCUMSTANCES);
        rest.without(&[Flag::Fsync, Flag::FsyncParent, Flag::RenameTree])
    }

    /// The committed state of a fenced file is intact, so a new writer may build on it.
    pub(super) fn continued(self) -> Self {
        if self.has(Flag::Read) || !matches!(self.cause, Cause::LockLost | Cause::Conflict) {
            return self;
        }
        self.without(&[Flag::Publish])
    }

    pub(super) fn reopened(self) -> Self {
        if self.has(Flag::UseUntilReopened) && !self.has(Flag::Use) {
            return self.without(&[Flag::UseUntilReopened, Flag::FsyncParent, Flag::RenameTree]);
        }
        self
    }

    pub(super) fn emptied(self) -> Self {
        if self.cause == Cause::RejectedOperation || self.has(Flag::Flush) {
            // New content does not bring back a name or a mode.
            let rest = self.without(&DAMAGE);
            return rest.without(&[Flag::Use, Flag::UseUntilReopened, Flag::FsyncParent]);
        }
        self.only(&[Flag::Unlock, Flag::Uncreated])
    }

    /// Descriptors that are still open keep reporting a rejection.
    pub(super) fn removed(mut self) -> Self {
        let lasting = self.only(&[Flag::Use, Flag::UseUntilReopened]);
        self.flags = self.emptied().flags | lasting.flags;
        self
    }

    pub(super) fn cleared(self) -> Self {
        self.only(&[Flag::Uncreated])
    }

    /// Fits into the 56 bits of a journal slot.
    pub(crate) fn encode(self) -> u64 {
        let errno = u64::from(self.errno.number() as u16);
        (self.cause as u64) << 48 | errno << 32 | u64::from(self.flags)
    }

    pub(crate) fn decode(word: u64) -> Self {
        Self {
            flags: word as u32,
            cause: Cause::from_number((word >> 48) as u8),
            errno: Errno::from_number(i32::from((word >> 32) as u16)).unwrap_or(Errno::IO),
        }
    }
}
