//! What each kind of loss makes fail, and what ends that. Pure.

use crate::errno::Errno;
use crate::recovery::cause::Cause;

/// A call that reports a loss. The log and the snapshot store these numbers. Earlier releases
/// have used the missing ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flag {
    /// The file has lost data. Every use of it fails, except an open with O_TRUNC.
    Use = 0,
    /// The same, until the file is opened again after its last close.
    UseUntilReopened = 1,
    /// `rename` and `link` of the file fail, and `rename` of a directory above it.
    Publish = 3,
    /// The next `fsync` fails.
    Fsync = 5,
    /// The next `fsync` fails, or a `close` or unlock that flushes.
    Flush = 6,
    /// The next `fsync` of the file's directory fails.
    FsyncParent = 7,
    /// The next `syncfs` fails.
    Syncfs = 8,
    /// The next `rename` of this directory, or of one above this inode, fails.
    RenameTree = 9,
    /// This directory has lost a file, so the first removal of each possible source fails.
    RemoveSource = 11,
    /// The unmount names the inode.
    Unmount = 12,
    /// `heliofs losses` names the inode.
    List = 13,
    /// The inode was never created.
    Uncreated = 14,
}

/// The flag with which earlier releases made reads of a damaged file fail.
const FORMER_READ: u32 = 1 << 2;

/// That flag, and theirs for writes, unlocks, and the circumstances of a crash.
const FORMER: u32 = FORMER_READ | 1 << 4 | 1 << 10 | 0b111 << 15;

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
        let flags = [Flag::Use, Flag::Publish, Flag::Unmount, Flag::List];
        Self::new(cause, Errno::IO, &flags)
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
            .with(&[Flag::Fsync, Flag::RenameTree])
    }

    /// A crash may have lost written data.
    pub(crate) fn of_crashed_data() -> Self {
        Self::of_content(Cause::Crash).with(&[Flag::FsyncParent, Flag::Syncfs])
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
        self.flags == 0
    }

    pub(super) fn check(self, flags: &[Flag]) -> Result<(), Errno> {
        match self.errno {
            _ if self.flags & bits(flags) == 0 => Ok(()),
            Errno::NOSPC | Errno::DQUOT | Errno::ROFS => Err(self.errno),
            // Other verdicts are true of the rejected request only, not of the call that reports it.
            _ => Err(Errno::IO),
        }
    }

    /// The error of every use of a file that has lost data.
    pub(crate) fn rejection(self) -> Option<Errno> {
        (self.has(Flag::Use) || self.has(Flag::UseUntilReopened)).then_some(self.errno)
    }

    /// Both losses in one.
    pub(super) fn followed_by(self, later: Self) -> Self {
        let flags = self.flags | later.flags;
        let is_graver = self.rejection().is_some() && later.rejection().is_none();
        let described = if is_graver { self } else { later };
        Self { flags, ..described }
    }

    pub(super) fn reported(self, flags: &[Flag]) -> Self {
        if self.has(Flag::Use) {
            return self;
        }
        self.without(flags)
    }

    /// The committed state of a fenced file is intact, so a new writer may build on it.
    pub(super) fn continued(self) -> Self {
        if self.has(Flag::Use) {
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
            let rest = self.without(&[Flag::Publish]);
            return rest.without(&[Flag::Use, Flag::UseUntilReopened, Flag::FsyncParent]);
        }
        self.only(&[Flag::Uncreated])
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

    pub(crate) fn encode(self) -> u64 {
        let errno = u64::from(self.errno.number() as u16);
        (self.cause as u64) << 48 | errno << 32 | u64::from(self.flags)
    }

    pub(crate) fn decode(word: u64) -> Self {
        let is_damaged = word as u32 & FORMER_READ != 0;
        Self {
            flags: word as u32 & !FORMER | u32::from(is_damaged) << Flag::Use as u32,
            cause: Cause::from_number((word >> 48) as u8),
            errno: Errno::from_number(i32::from((word >> 32) as u16)).unwrap_or(Errno::IO),
        }
    }
}
