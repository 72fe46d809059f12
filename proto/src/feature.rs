//! What each feature version adds to a volume. Flags and messages call the version its *core level*.

use crate::v1::VolumeSettings;

macro_rules! features {
    ($($version:literal $name:ident $text:literal)*) => {
        /// A behaviour that a volume has from some feature version on. Mirrors and backups replay
        /// old commands, so a version never changes once it is released.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Feature {
            $(#[doc = $text] $name,)*
        }

        impl Feature {
            /// All features in the order of their versions, with their text in the upgrade guide.
            pub const ALL: &[(Self, &str)] = &[$((Self::$name, $text)),*];

            /// The first feature version that has it.
            pub const fn version(self) -> u32 {
                match self {
                    $(Self::$name => $version,)*
                }
            }
        }
    };
}

features! {
    2 Quotas "Quotas and snapshots"
    3 ConditionalCommits "Commits that depend on the content of a file"
    4 NetGrowth "Quotas that charge an overwrite only for its growth"
    4 QuotaDepth "A limit on the depth of nested quotas"
    5 Batches "Batches of deferred operations"
    6 AccessTimes "Access times that leave the ctime alone"
    7 TrashRenaming "Another name in the trash where one is taken"
    8 DirectoryTokens "Directory tokens"
    9 Objects "Gateways"
    10 ConflictChecks "Conflict checks for deferred changes"
    11 WriteDelegations "Write delegations"
    11 MountIds "Batches that take effect once across sessions"
    12 NoPlaintextInline "[Encryption of small files](#encrypt-old-small-files)"
    12 SnapshotsMode "`chmod` of `.snapshots`"
    13 UnnamedFiles "O_TMPFILE and the library's `Volume::replace`"
    13 Reservations "Space reservations"
    14 Backups "Backups"
    14 StoreOptions "Server-side encryption, storage classes, and fence stores on Azure and GCS"
    14 InlineWrites "Inline commits of small writes"
    14 DelegationTerms "Directory delegations on volumes with a trash, quotas or ACLs"
    14 ObjectUploads "Gateways that charge an upload to a quota only once, and apply default ACLs"
    15 EncryptedInline "Inline commits on encrypted volumes"
    15 InlineBatches "Small files that commit together with their rename"
    15 KeptInline "Mirrors that [keep small writes](mirrors.md#small-writes-and-compaction)"
    15 XattrQuotas "Large extended attributes that count against quotas"
    15 SessionClaims "A failed client's session timeout that continues across a leader change"
    15 BulkOperations "Copies and removals of many files in one command"
    15 ReservationRecords "Reservations for any number of sessions"
    16 UnquotedEtags "Fence stores on Ceph RGW"
    16 ClockSegmentIds "Object IDs that [rise with the clock](recovery.md#restore-a-node-from-an-image)"
    16 BufferedAttributes "Attributes of a new file that commit with its data"
    17 PinnedViews "Snapshots and clones that show one moment"
    17 JoinedExtents "Compaction that joins extents"
    17 AtomicReplace "Replacement of a large file without a temporary name in the library, Python and `sync`"
    17 ObjectMetadata "Object metadata that ends when a mount changes the content"
    18 TimeCorrections "File times that are right again once a [wrong clock](operate.md#a-clock-is-wrong) is corrected"
    18 FormerLocations "Promoted mirrors that [recover compacted data](mirrors.md#small-writes-and-compaction) from their replica bucket"
    18 SharedFiles "Snapshots that [share unchanged files](volumes.md#snapshots-and-clones)"
    18 OwnerChecks "A `chmod` that fails if another host has just changed the owner"
    18 MirrorHolds "Holds of dumps at a mirror that outlast a reload"
    18 LastingTrash "A trash that outlasts `chown`, `chmod`, `rm` and the inode limit"
    18 ProgramDirectories "Directories of programs that outlast a DELETE of their key while they hold objects"
}

impl VolumeSettings {
    /// Whether the volume's feature version has `feature`.
    #[doc(hidden)]
    pub fn has(&self, feature: Feature) -> bool {
        self.core_level >= feature.version()
    }
}

/// Defines the constants by which earlier releases name feature versions.
#[doc(hidden)]
#[macro_export]
macro_rules! feature_constants {
    ($($(#[$attribute:meta])* $constant:ident = $name:ident)*) => {$(
        #[doc = concat!("The feature version of `Feature::", stringify!($name), "`.")]
        $(#[$attribute])*
        pub const $constant: u32 = $crate::feature::Feature::$name.version();
    )*};
}
