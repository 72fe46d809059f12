//! Logs what the kernel lacks, and what follows from that. docs/guide/limits.md has the same list.

use fuser::InitFlags;

/// The minor versions of the FUSE protocol in Linux 5.15, and with FUSE_TMPFILE.
const OLDEST_SUPPORTED: u32 = 34;
const WITH_TMPFILE: u32 = 37;

const FLAGS: [(InitFlags, &str, &str); 5] = [
    (
        InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        "FUSE_HANDLE_KILLPRIV_V2 (Linux 5.11)",
        "another user's open with O_TRUNC leaves the set-user-ID bit",
    ),
    (
        InitFlags::FUSE_HAS_EXPIRE_ONLY,
        "FUSE_HAS_EXPIRE_ONLY (Linux 6.5)",
        "a rename or removal on another host more often waits about a second for this mount",
    ),
    (
        InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
        "FUSE_DIRECT_IO_ALLOW_MMAP (Linux 6.6)",
        "readers of a file that another host is changing stay in the page cache",
    ),
    (
        InitFlags::FUSE_HAS_RESEND,
        "FUSE_HAS_RESEND (Linux 6.9)",
        "most calls that are running when a worker crashes fail",
    ),
    (
        InitFlags::FUSE_HAS_SYNCFS,
        "FUSE_HAS_SYNCFS (protocol 7.47, for mounts by root)",
        "sync and syncfs do not flush this mount; use fsync",
    ),
];

/// Takes the minor version and the flags of the kernel's INIT request.
pub(super) fn log_missing(minor: u32, offered: InitFlags) {
    if minor < OLDEST_SUPPORTED {
        tracing::warn!(
            "this kernel has FUSE 7.{minor} and is not supported; use Linux 5.15 or later"
        );
    }
    if minor < WITH_TMPFILE {
        tracing::info!("the kernel lacks FUSE_TMPFILE (Linux 6.1), so O_TMPFILE is not supported");
    }
    for (flag, feature, consequence) in FLAGS {
        if !offered.contains(flag) {
            tracing::info!("the kernel lacks {feature}, so {consequence}");
        }
    }
}
