//! Bounds that clients and servers of one wire version share.

use std::time::Duration;

/// The wire version of this build; a server refuses another one with a message that names both.
pub const WIRE_VERSION: u32 = 1;

/// Longest name of a directory entry, bytes. Source: NAME_MAX, limits.h.
pub const NAME_BYTES_MAX: usize = 255;

/// Longest symlink target, bytes. Source: PATH_MAX - 1, limits.h.
pub const SYMLINK_BYTES_MAX: usize = 4095;

/// Longest name of an extended attribute, bytes. Source: XATTR_NAME_MAX, limits.h.
pub const XATTR_NAME_BYTES_MAX: usize = 255;

/// Longest value of an extended attribute, bytes. Source: XATTR_SIZE_MAX, limits.h.
pub const XATTR_VALUE_BYTES_MAX: usize = 65536;

/// Sum of the lengths of an inode's attribute names with their terminators. Source: XATTR_LIST_MAX, limits.h.
pub const XATTR_LIST_BYTES_MAX: usize = 65536;

/// Most names of one inode: what a signed 16-bit count, the smallest st_nlink in use, can hold with room to spare.
pub const LINKS_MAX: u32 = 65000;

/// A file this small may live in the metadata itself.
pub const INLINE_BYTES_MAX: usize = 4096;

/// [`inline_file_charge_max`] at feature version 14.
pub const INLINE_FILE_CHARGE_MAX: u64 = 2 << 20;

/// The sum of [`inline_charge`] up to which a file accepts inline data. The pages that a database
/// keeps rewriting must fit, or each of their versions goes to a segment.
pub const fn inline_file_charge_max(core_level: u32) -> u64 {
    if core_level >= CORE_LEVEL_SMALL_DATA {
        8 << 20
    } else {
        INLINE_FILE_CHARGE_MAX
    }
}

/// The sum of [`inline_charge`] up to which a volume accepts inline appends.
pub const INLINE_VOLUME_CHARGE_MAX: u64 = 64 << 20;

/// Extents of one `RestoreInline`, which then carries at most 256 KiB of file data.
pub const EXTENTS_PER_RESTORE: usize = 64;

/// Inline extents that one `Relocate` moves. Each changes two records.
pub const INLINE_EXTENTS_PER_RELOCATE: usize = 256;

/// What an inline extent counts towards the limits on inline appends, in bytes. An extent within a
/// file's first [`INLINE_BYTES_MAX`] bytes stays inline and counts nothing. Any other counts its
/// length and a fixed amount for its records, which bounds the number of tiny extents.
pub const fn inline_charge(offset: u64, length: u64) -> u64 {
    const RECORD_BYTES: u64 = 128;
    match offset.saturating_add(length) > INLINE_BYTES_MAX as u64 {
        true => length.saturating_add(RECORD_BYTES),
        false => 0,
    }
}

/// A volume's time may be this many nanoseconds ahead of the leader's clock, and then stands still
/// until that has caught up. The margin covers the skew of synchronized nodes, and the second by
/// which a deferred operation can advance it.
#[doc(hidden)]
pub const TIME_AHEAD_MAX: i64 = 2_000_000_000;

/// The most backup marks, and the most held dumps, that a volume can have. They share one record.
pub const MOMENTS_MAX: usize = 1000;

/// The reservation scope of data that was acknowledged while its volume had no limits.
pub const SCOPE_UNLIMITED: u64 = 0;

/// The reservation scope of inodes to which no quota applies.
pub const SCOPE_VOLUME: u64 = 1;

/// Longest file: what loff_t can address.
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;

/// Largest decoded frame: offsets inside it are 32 bits, and a reader may have to hold one.
pub const FRAME_BYTES_MAX: u64 = 64 << 20;

/// Extents of one `Put`, each in a segment of its own: 600 records.
pub const PUT_EXTENTS_MAX: usize = 300;

/// Names of the path of one `Put`; a directory that it makes is four records.
pub const PUT_NAMES_MAX: usize = 60;

/// Extended attributes of one `Put`.
pub const PUT_XATTRS_MAX: usize = 50;

/// Longest key; what lies deeper has none. Source: the limit of S3.
pub const KEY_BYTES_MAX: usize = 1024;

/// Mutations of one session whose replies are not acknowledged; more wait in the client. Bounds the reply cache, and with it
/// the command that ends a session (a command changes at most 1,000 records).
pub const IN_FLIGHT_MAX: usize = 256;

/// Extents in one commit: each may split two neighbours and touches two segment records, so that a commit stays within 1,000
/// records.
pub const COMMIT_EXTENTS_MAX: usize = 96;

/// Files in one commit. 96 files whose extents each cut two others in segments of their own change about 960 records.
pub const COMMIT_FILES_MAX: usize = 96;

/// Segment ids are given to sessions in aligned blocks of this many, so that the owner of an id is one lookup away.
pub const SEGMENTS_PER_BLOCK: u64 = 256;

/// Segment ids that one SegmentsAllocate may ask for.
pub const SEGMENTS_ALLOCATE_MAX: u32 = 4096;

/// Largest gRPC message, bytes: a full page of a directory with attributes, or a batch of log entries.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Others may be let in past the write leases of a session that is silent for this long while they wait: mounts reckon with it, and leaders
/// do so once its stream has ended. Longer than a mount needs to find a new leader, and shorter than operations wait.
pub const LEASE_WAIT: Duration = Duration::from_secs(5);

/// The most segments that one request about copies may name. It bounds the entry that records them.
#[doc(hidden)]
pub const SEGMENTS_PER_COPY_REQUEST: usize = 1000;

/// The item level from which nodes know replicas on demand and the backups of mirrors.
#[doc(hidden)]
pub const REPLICA_USES_LEVEL: u32 = 8;

/// How long the kernel may use a cached entry beyond its timeout. It starts that timeout only when
/// the thread that asked runs again, and rounds it up.
#[doc(hidden)]
pub const KERNEL_SLACK: Duration = Duration::from_millis(250);

/// A mirror reports every second. One that is silent for this long may have been promoted by force,
/// so the other regions start to check for that. An election at the mirror takes less time.
pub const MIRROR_SILENT_AFTER: Duration = Duration::from_secs(10);

crate::feature_constants! {
    CORE_LEVEL_PRIVACY = NoPlaintextInline
    CORE_LEVEL_SAFE_CLOSE = Reservations
    CORE_LEVEL_FAST_PATHS = DelegationTerms
    CORE_LEVEL_SMALL_DATA = EncryptedInline
    CORE_LEVEL_REGIONS = ClockSegmentIds
    #[doc(hidden)] CORE_LEVEL_FAST_COMMITS = BufferedAttributes
    #[doc(hidden)] CORE_LEVEL_VIEWS = PinnedViews
    #[doc(hidden)] CORE_LEVEL_REPLACING = AtomicReplace
}
