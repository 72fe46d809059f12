//! Negotiates features and limits with the kernel.

use fuser::{InitFlags, KernelConfig, Version};

/// Largest write and read request: what the kernel's default limit of 256 pages per request allows.
const REQUEST_BYTES_MAX: u32 = 1 << 20;

/// Requests that the kernel may have under way on its own account. Reads that wait for a bucket
/// share this queue with the releases and mapped pages of all files, so it is far longer than
/// read-ahead needs. Each request keeps up to 1 MiB of pages locked.
pub(crate) const BACKGROUND_MAX: u16 = 1024;

/// From this many of them on, the kernel reads ahead only for a program that waits.
pub(crate) const CONGESTED_FROM: u16 = 96;

/// The protocol version that defines FUSE_HAS_SYNCFS. The kernel offers it only to a mount with
/// CAP_SYS_ADMIN in the initial user namespace.
const HAS_SYNCFS_SINCE: Version = Version(7, 47);

pub(super) fn negotiate(config: &mut KernelConfig) {
    // fuser asks for these by default. The first reorders the parts of one write, and a mount that
    // an earlier release has started has neither.
    config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO | InitFlags::FUSE_SETXATTR_EXT);
    let wanted = [
        InitFlags::FUSE_ASYNC_READ,
        InitFlags::FUSE_BIG_WRITES,
        InitFlags::FUSE_ATOMIC_O_TRUNC,
        InitFlags::FUSE_PARALLEL_DIROPS,
        InitFlags::FUSE_DO_READDIRPLUS,
        InitFlags::FUSE_READDIRPLUS_AUTO,
        InitFlags::FUSE_CACHE_SYMLINKS,
        InitFlags::FUSE_EXPORT_SUPPORT,
        // The kernel checks ACLs; the umask is applied by the server, unless a default ACL takes its place.
        InitFlags::FUSE_POSIX_ACL,
        InitFlags::FUSE_DONT_MASK,
        // Without it the kernel asks for security.capability at every write.
        InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        // Not FUSE_EXPLICIT_INVAL_DATA: a length that others have changed comes with an old last page then.
        InitFlags::FUSE_POSIX_LOCKS,
        InitFlags::FUSE_FLOCK_LOCKS,
    ];
    for flag in wanted {
        if config.add_capabilities(flag).is_err() {
            tracing::debug!(?flag, "the kernel lacks this FUSE capability");
        }
    }
    // An error tells the nearest possible value, which is already the default then.
    let _ = config.set_max_write(REQUEST_BYTES_MAX);
    let _ = config.set_max_background(BACKGROUND_MAX);
    let _ = config.set_congestion_threshold(CONGESTED_FROM);
    if config.kernel_abi() < HAS_SYNCFS_SINCE
        || config.add_capabilities(InitFlags::FUSE_HAS_SYNCFS).is_err()
    {
        tracing::debug!("the kernel does not forward sync and syncfs to this mount");
    }
}
