//! The reasons why acknowledged data can be lost.

use crate::errno::Errno;

/// Why a file's uncommitted data can't be stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Overtaken {
    /// Another mount has changed the file since its [`Base`].
    Changed,
    /// The same, but the file's writers fail instead of the file: no `close` or `fsync` had
    /// succeeded, or they have lost a write lock.
    ChangedBeforeSync,
    /// The volume went on without what it was written over, or may have: it was promoted by force in another region.
    Superseded,
    /// The volume, or a quota, has no room for it, and what is kept until there is has grown too large.
    Refused(Errno),
    /// A lock that may have protected the file is lost: who has it now must find what is stored.
    Unlocked,
    /// The file was removed while no session of this mount had it open.
    Removed,
    /// The cluster rejected the deferred create of the file.
    NotCreated,
    /// The file has no name any more, and nobody has it open.
    Gone,
}

/// Why acknowledged data is lost. The ledger stores the position, so new causes go at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    Conflict,
    Removed,
    CreateRejected,
    LockLost,
    NoSpace,
    ForcedPromotion,
    ForcedUnmount,
    Damaged,
    Crash,
    RejectedOperation,
    /// Another release has recorded the loss.
    Unknown,
}

impl Cause {
    /// The causes that `heliofs_fuse_data_lost_total` counts.
    pub(crate) const ALL: [Self; 8] = [
        Self::Conflict,
        Self::Removed,
        Self::CreateRejected,
        Self::LockLost,
        Self::NoSpace,
        Self::ForcedPromotion,
        Self::ForcedUnmount,
        Self::Damaged,
    ];

    pub(crate) fn from_number(number: u8) -> Self {
        let mut known = Self::ALL
            .into_iter()
            .chain([Self::Crash, Self::RejectedOperation]);
        known
            .find(|it| *it as u8 == number)
            .unwrap_or(Self::Unknown)
    }

    /// The value of the metric's label `reason`.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Conflict => "conflict",
            Self::Removed => "removed",
            Self::CreateRejected => "create_rejected",
            Self::LockLost => "lock_lost",
            Self::NoSpace => "no_space",
            Self::ForcedPromotion => "forced_promotion",
            Self::ForcedUnmount => "forced_unmount",
            Self::Damaged => "damaged",
            Self::Crash => "crash",
            Self::RejectedOperation => "operation_rejected",
            Self::Unknown => "unknown",
        }
    }

    pub(crate) fn explanation(self) -> &'static str {
        match self {
            Self::Conflict => "it was changed by others since",
            Self::Removed => "the file is gone",
            Self::CreateRejected => "the cluster rejected the file's creation",
            Self::LockLost => "its lock was lost",
            Self::NoSpace => "there is no free space for it",
            Self::ForcedPromotion => "the volume is in a later epoch",
            Self::ForcedUnmount => "the unmount was forced",
            Self::Damaged => "its staged record is damaged",
            Self::Crash => "the mount's worker crashed",
            Self::RejectedOperation => "the cluster rejected a deferred operation",
            Self::Unknown => "another release has recorded the loss",
        }
    }
}
