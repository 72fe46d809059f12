//! One rule that is broken on purpose, between the product's parts: the invariants must notice. The names are the model's, but for
//! `forgetful`, `name-first`, `lost-disk`, `lost-attributes` and `unshared-buffer`.
//!
//! - [`frames`]: between a mount and the leader; [`log`]: between the leader and the core; [`crate::mount`]: between programs and a mount

pub(crate) mod frames;
pub(crate) mod log;

use std::sync::OnceLock;

/// A process runs one schedule.
pub(crate) static VARIANT: OnceLock<Variant> = OnceLock::new();

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub(crate) enum Variant {
    /// The records name no holder, so nobody waits for one.
    NoRecall,
    /// A late commit, or change of names, takes effect over whatever is there.
    NoCheck,
    /// It does if the records still name its session as the holder.
    LooseCheck,
    /// It takes effect while another mount holds what it names.
    LateUnderHold,
    /// A removal or a rename names its directories, and no file.
    FileNotNamed,
    /// A mount is another one in each session.
    BySession,
    /// The cluster forgets a mount's last batch with the session.
    SentAgain,
    /// It forgets which commands of a session it has applied.
    Forgetful,
    /// A hold is returned before what was held back under it is sent.
    EarlyYield,
    /// A yield also ends a hold that was taken while it was on its way.
    EarlyHold,
    /// No hold is returned while a change of its mount waits.
    LateWaits,
    /// A mount that is cut off goes on answering by itself.
    TrustStays,
    /// Other mounts are not told of changes.
    QuietChange,
    /// A change is acknowledged, or shown, before the read leases that it outdates are over.
    HastyWriter,
    /// A read lease goes back without a report of the files that are open under it.
    UnreportedOpen,
    /// A new leader does not learn which files are open.
    HastyLeader,
    /// A new leader does not learn which locks are held.
    HastyLock,
    /// The leader goes by the report before the last.
    OldReport,
    /// A mount that is passed over counts as having told of all that it has open.
    PassedIsClosed,
    /// A truncation does not follow the file's writes.
    Overtake,
    /// A file whose write was refused may replace another one.
    RenameRefused,
    /// A lock is given up before the writes under it are stored.
    EarlyUnlock,
    /// A program is not told that it has lost its lock.
    SilentLoss,
    /// What a mount has staged is not there after a crash.
    LostDisk,
    /// The bytes of the write buffer do not outlive the worker.
    UnsharedBuffer,
    /// A commit ignores the attributes that were buffered with its data.
    LostAttributes,
    /// A mount that cannot flush returns its delegation 10 seconds after the recall.
    OutageYield,
    /// A stat waits for the holder's flush instead of asking it for the size.
    ListingWaits,
    /// The cluster grants reservations, but does not keep them.
    NoReservation,
    /// After a name conflict, the deferred creates behind it are rejected too.
    SharedFate,
    /// Every close returns at once, regardless of free space and of the backlog.
    HastyClose,
    /// A rename or link does not wait for the data that it publishes.
    NameFirst,
    /// An fsync of a directory flushes nothing.
    HollowSync,
    /// A mount exports no loss counters.
    Uncounted,
    /// A mount ignores the fence lease.
    Unfenced,
    /// A new leader makes everybody wait several seconds for a client that does not return.
    LongGrace,
    /// Sessions do not expire.
    NoExpiry,
}

impl Variant {
    /// Whether this process has it.
    pub(crate) fn is_on(self) -> bool {
        VARIANT.get() == Some(&self)
    }
}
