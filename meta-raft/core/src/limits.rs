//! Bounds of the state machine. A command changes at most 1,000 records, so that none holds up all others.

use std::sync::atomic::{AtomicU32, Ordering};

use heliofs_proto::feature::Feature;

/// The highest behaviour that this build can apply. A volume's `core_level` is raised only by a logged command.
pub const CORE_LEVEL_MAX: u32 = Feature::ALL[Feature::ALL.len() - 1].0.version();

/// What [`core_level_known`] answers.
static KNOWN: AtomicU32 = AtomicU32::new(CORE_LEVEL_MAX);

/// The highest level that this process applies: [`CORE_LEVEL_MAX`], unless it pretends to be an older build.
pub fn core_level_known() -> u32 {
    KNOWN.load(Ordering::Relaxed)
}

/// For tests of rolling upgrades, before anything is applied: this process takes itself for a build that knows levels up to
/// `level` only, and stops where such a build would.
pub fn pretend_core_level(level: u32) {
    KNOWN.store(level.min(CORE_LEVEL_MAX), Ordering::Relaxed);
}

pub use heliofs_proto::limits::{
    CORE_LEVEL_FAST_PATHS, CORE_LEVEL_PRIVACY, CORE_LEVEL_SAFE_CLOSE, CORE_LEVEL_SMALL_DATA,
};

/// Reservations of a volume below feature version 15, where they share one record.
/// A mount that gets none waits in `close`.
pub const RESERVATIONS_MAX: usize = 1024;

/// Reservations of one session, so that it cannot take them all.
pub const RESERVATIONS_PER_SESSION_MAX: usize = 64;

/// New inode limits that are remembered, so that they spare the creates that were deferred before.
pub const NEW_LIMITS_MAX: usize = 128;

/// Inodes of one `Hold` or `Yield`.
pub const HOLDS_PER_COMMAND_MAX: usize = 500;

/// How long a mount's record outlives its last change, if its session has ended; nanoseconds: a week.
pub const MOUNT_AGE_MAX: i64 = 7 * 24 * 3600 * 1_000_000_000;

/// Records of other mounts that a new one looks at, and how many of them it removes at most.
pub const MOUNTS_EXAMINED_MAX: usize = 1024;
/// See [`MOUNTS_EXAMINED_MAX`].
pub const MOUNTS_REMOVED_MAX: usize = 16;

/// Changes of one `Batch`; a rename over something changes some ten records, a create in the place of another fewer.
pub const CHANGES_PER_BATCH_MAX: usize = 64;

/// By how much a change's time may be before the volume's, nanoseconds: 10 minutes. A mount does not wait that long for a leader.
pub const CHANGE_AGE_MAX: i64 = 600 * 1_000_000_000;

/// By how much the volume's time follows a change's past the proposer's clock, nanoseconds: 1 s.
pub const CHANGE_AHEAD_MAX: i64 = 1_000_000_000;

/// Inode numbers that one `InosReserve` gives out.
pub const INOS_PER_RESERVATION_MAX: u32 = 65_536;

/// Ranges of reserved inode numbers that a session has; one more makes it lose the oldest.
pub const INO_RANGES_MAX: usize = 4;

/// Inodes that a volume must have left beside a hundredth of its limit for changes to be answered before they are proposed.
pub const INODES_SPARE: u64 = 10_000;

/// Extents that one command removes in place; more become an erase record that `EraseStep` works off. Each removal touches the
/// extent and perhaps its segment's record, so that twice this number stays well below 1,000.
pub const EXTENTS_PER_COMMAND_MAX: usize = 300;

/// Extents that one `EraseStep` or `Reap` removes.
pub const EXTENTS_PER_STEP: usize = 300;

/// Directory entries that one `RemoveTreeStep` removes; an entry is about five records.
pub const ENTRIES_PER_STEP: usize = 100;

/// Directories that one `RemoveTreeStep` empties from feature version 15 on. Most are small.
pub const DIRECTORIES_PER_STEP: usize = 25;

/// Inodes that one `ReapMany` or `CloneFiles` examines. So many fit if each has one extent.
pub const INODES_PER_COMMAND: usize = 128;

/// Directory entries that one `QuotaStep` looks at; each may change an inode, a record of the walk and an enclosed quota.
pub const QUOTA_ENTRIES_PER_STEP: usize = 200;

/// Inodes that one `QuotaStep` counts for their owners; each may be of another user and another group.
pub const QUOTA_INODES_PER_STEP: usize = 400;

/// Quotas of users and groups that one `QuotaStep` forgets.
pub const QUOTAS_CLEARED_PER_STEP: usize = 900;

/// Quotas of directories that may lie in each other. What a command charges is charged to all of them, so that each file of a
/// commit may change this many records more (mostly of the same directories).
pub const QUOTA_DEPTH_MAX: usize = 16;

/// Extents, of those that a command overwrites and leaves to `EraseStep`, that are looked at to learn how much it will give back: 96
/// full segments in pieces of 4 KiB. What more there is counts as if it stayed.
pub const EXTENTS_WEIGHED_MAX: usize = 131_072;

/// Extents that one `CopyRange` copies; each may touch an extent, a segment record and a replaced extent.
pub const EXTENTS_PER_COPY: usize = 200;

/// Moves of one `Relocate`; each may change records of two segments.
pub const MOVES_PER_RELOCATE: usize = 128;

/// Extents that one `Relocate` changes; each may leave a part on both sides. With the segments' records below 1,000.
pub const PARTS_PER_RELOCATE: usize = 200;

/// Directories above one that are looked at to learn whether it lies in the trash; what is deeper down counts as outside.
pub const TRASH_DEPTH_MAX: usize = 4096;

/// Names that the trash tries.
pub const TRASH_NAMES_MAX: usize = 64;

/// Repeated requests whose cached replies one command drops: the window of a session, twice over.
pub const REPLIES_PER_COMMAND_MAX: u64 = 2 * heliofs_proto::limits::IN_FLIGHT_MAX as u64;

/// Extended attributes of one inode: so many that removing an inode with all of them stays well below 1,000 records.
pub const XATTRS_PER_INODE_MAX: usize = 400;

/// Bytes of names and values of one inode's attributes: a change carries the old value, so this bounds the memory of removing
/// them all in one command. Far above what other Linux file systems hold per inode.
pub const XATTR_BYTES_PER_INODE_MAX: usize = 1 << 20;

/// Cached replies that one `SessionEnd` drops: the whole window of a well-behaved client; a rest is left to a repeated `SessionEnd`.
pub const REPLIES_PER_SESSION_END: usize = 500;

/// Erased ranges of one file that wait to be worked off; an erasure that would leave more is refused with `BUSY`. All of them
/// lie in one record, which each erasure and each step rewrites: 4,096 are about 100 KiB. Reaching it takes 32 full commits,
/// each of 128 ranges that hold hundreds of extents, with no step in between.
pub const ERASED_RANGES_MAX: usize = 4096;

/// Records that a command may have set when it still removes extents in place; leaves room to 1,000 for inodes, replies, counters.
pub const IN_PLACE_RECORDS_MAX: usize = 900;

/// Stored extents that one read or step looks at, live or dead, before it answers with what it has.
pub const EXTENTS_EXAMINED_MAX: usize = 16384;

heliofs_proto::feature_constants! {
    CORE_LEVEL_QUOTAS = Quotas
    CORE_LEVEL_CONDITIONS = ConditionalCommits
    CORE_LEVEL_GROWTH = NetGrowth
    CORE_LEVEL_BATCHES = Batches
    CORE_LEVEL_READS = AccessTimes
    CORE_LEVEL_TRASH = TrashRenaming
    CORE_LEVEL_ENCLOSURES = DirectoryTokens
    CORE_LEVEL_OBJECTS = Objects
    CORE_LEVEL_VERSIONS = ConflictChecks
    CORE_LEVEL_MOUNTS = WriteDelegations
}
