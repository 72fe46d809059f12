//! Settings of a mount: values only.

use std::path::PathBuf;

pub use heliofs_vfs::options::{AtimePolicy, CompactionOptions, FsOptions};

/// How a volume is mounted.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// The volume's name, shown by `df` and `mount` as `heliofs:NAME`.
    pub volume: String,
    /// Below the kernel's view.
    pub fs: FsOptions,
    /// Everybody may use the mount, as permissions say; otherwise only the user who mounted it.
    pub allow_other: bool,
    /// Mount over a directory that is not empty.
    pub nonempty: bool,
    /// Event loops; 0: as many as processors, within 2..=8.
    pub threads: usize,
    /// Device files work.
    pub dev: bool,
    /// Setuid and setgid work.
    pub suid: bool,
    /// Programs may be run.
    pub exec: bool,
    /// Symbolic links are followed.
    pub symfollow: bool,
    /// The kernel's own read-ahead, KiB; needs root, otherwise the kernel's default stays.
    pub kernel_read_ahead_kib: u32,
    /// If this file exists when the mount ends, the end waits until everything is in the bucket, however long that takes. Without
    /// it, what the bucket doesn't take may stay staged.
    pub flush_marker: Option<PathBuf>,
    /// The program that guards the mount, see [`crate::mount::guard`]; `None`: nobody does.
    pub guard: Option<PathBuf>,
    /// Where metrics are registered.
    pub registry: Option<prometheus::Registry>,
}

impl Default for MountOptions {
    fn default() -> Self {
        Self {
            volume: String::new(),
            fs: FsOptions::default(),
            allow_other: true,
            nonempty: false,
            threads: 0,
            dev: true,
            suid: true,
            exec: true,
            symfollow: true,
            kernel_read_ahead_kib: 1024,
            flush_marker: None,
            guard: None,
            registry: None,
        }
    }
}
