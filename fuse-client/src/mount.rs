//! Mounts a volume, takes it down, and cleans up after a mount that died.
//!
//! - [`device`]: mounting as root, so that the type is `fuse.heliofs`; [`fusermount`]: unmounting as another user
//! - `start`, `channel`: start serving a new or an inherited connection; `handoff`: pauses for a successor
//! - `resend`: the previous worker's unanswered requests, before Linux 6.9
//! - [`ending`]: what is stored before a mount ends
//! - [`guard`], [`connection`]: end what a killed process left
//! - [`table`]: what is mounted where

#[doc(hidden)]
pub mod channel;
mod connection;
mod device;
mod ending;
mod features;
pub mod fusermount;
pub mod guard;
#[doc(hidden)]
pub mod handoff;
mod libraries;
mod resend;
#[doc(hidden)]
pub mod start;
mod table;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blockstore::SegmentStore;
use connection::Connection;
use ending::Orders;
use fuser::{Config, MountOption, SessionACL};
use futures::future::BoxFuture;
use heliofs_proto::text::plural;
use heliofs_vfs::coherence::Coherence;
use heliofs_vfs::fs::Fs;
use heliofs_vfs::shutdown::Shutdown;
pub use heliofs_vfs::shutdown::{Unstored, listed};
use heliofs_vfs::write::staging::StagingError;
#[doc(hidden)]
pub use libraries::use_own_libraries;
use meta_client::Session;
use nix::errno::Errno as Sys;
use nix::mount::{MntFlags, umount2};
use table::mounted_at;
#[doc(hidden)]
pub use table::{Containing, containing, mount_points_below, mount_points_of};
use tokio::sync::{oneshot, watch};

use crate::fuse::Gate;
use crate::options::{AtimePolicy, MountOptions};

/// What `mount` shows as the type: `fuse.heliofs`.
const SUBTYPE: &str = "heliofs";

/// Bounds of the number of event loops when it is not given: one may be copying data while another answers, and more than
/// these find nothing to do, since no event loop waits.
const THREADS_MIN: usize = 2;
const THREADS_MAX: usize = 8;

/// Why a volume could not be mounted or unmounted. Messages say what to do next.
#[derive(Debug, Clone, thiserror::Error)]
pub enum MountError {
    /// There is no such directory.
    #[error("mount point {} does not exist: create it with `mkdir -p {}`", .0.display(), .0.display())]
    Missing(PathBuf),
    /// It is something else.
    #[error("mount point {} is not a directory", .0.display())]
    NotADirectory(PathBuf),
    /// There are files below, which the mount would hide.
    #[error("mount point {} is not empty: choose another one", .0.display())]
    NotEmpty(PathBuf),
    /// heliofs is mounted there and works.
    #[error("{} is mounted already ({source_name}): unmount it first with `heliofs umount {}`", .mount_point.display(), .mount_point.display())]
    AlreadyMounted {
        /// Where.
        mount_point: PathBuf,
        /// `heliofs:NAME`.
        source_name: String,
    },
    /// Files are open, or a program's working directory lies there.
    #[error("{} is in use: close what uses it (`fuser -vm {}` shows it), or unmount with `--lazy`", .0.display(), .0.display())]
    Busy(PathBuf),
    /// The kernel or the FUSE device refused.
    #[error("{}: {what}: {detail}", .mount_point.display())]
    Refused {
        /// Where.
        mount_point: PathBuf,
        /// What was tried.
        what: &'static str,
        /// What the system said.
        detail: String,
    },
    /// Data was written and could not be stored before the end.
    #[error("{} unflushed changes are lost: {}", plural(.0.len(), "file is not stored as it was left, and its", "files are not stored as they were left, and their"), listed(.0))]
    DataLost(Vec<Unstored>),
    /// The staging folder can't be used.
    #[error(
        "{0}: if an earlier mount is still flushing, wait until it has exited; otherwise give this mount a cache directory of its own with `--cache-dir`, or mount without `--writeback`"
    )]
    Staging(String),
    /// What an earlier mount has staged can't be taken over; it stays where it is.
    #[error("cannot recover the data that an earlier mount staged: {0}")]
    NotResumed(String),
    /// Metrics of the same name are registered.
    #[error("cannot register metrics: {0}")]
    Metrics(String),
}

impl From<StagingError> for MountError {
    fn from(error: StagingError) -> Self {
        Self::Staging(error.to_string())
    }
}

fn refused(mount_point: &Path, what: &'static str, detail: impl ToString) -> MountError {
    MountError::Refused {
        mount_point: mount_point.to_owned(),
        what,
        detail: detail.to_string(),
    }
}

/// A mounted volume. Dropped without [`Mounted::unmount`] it is detached: open files live until they are closed.
#[derive(Debug)]
pub struct Mounted {
    fs: Arc<Fs>,
    mount_point: PathBuf,
    /// `None`: it was unmounted before it was looked at.
    connection: Option<Connection>,
    orders: Orders,
    shutdown: Shutdown,
    ended: watch::Receiver<Option<Result<(), MountError>>>,
    gate: Arc<Gate>,
    /// The number of event loops.
    loops: usize,
}

/// Mounts a volume. `session` must have `coherence` as its watcher. Operations and the background run on `runtime`.
///
/// A dead mount in the way (`Transport endpoint is not connected`) is detached at the last moment.
pub fn mount<'a>(
    runtime: &'a tokio::runtime::Handle,
    session: Session,
    coherence: Arc<Coherence>,
    store: Arc<SegmentStore>,
    mount_point: &'a Path,
    options: MountOptions,
) -> BoxFuture<'a, Result<Mounted, MountError>> {
    Box::pin(async move {
        let parts = (session, coherence, store);
        start::connect(runtime, parts, mount_point, options, None)
            .await?
            .serve()
    })
}

/// How the kernel's connection ended.
type Disconnected = oneshot::Receiver<io::Result<()>>;

impl Mounted {
    /// The file system behind the mount.
    pub fn fs(&self) -> &Arc<Fs> {
        &self.fs
    }

    /// Where it is mounted: absolute, without symlinks.
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// Major and minor number of its file system, `0:53`, as stat(2) shows them of everything in it.
    pub fn device(&self) -> Option<&str> {
        self.connection.as_ref().map(Connection::device)
    }

    /// Whether it is still what is mounted there. Somebody may have unmounted it, and mounted something else.
    fn is_there(&self) -> bool {
        self.connection.as_ref().is_some_and(Connection::is_there)
    }

    fn unmount_own(&self, force: bool) -> Result<(), MountError> {
        match self.ended.borrow().is_none() && self.is_there() {
            true => unmount(&self.mount_point, force),
            false => Ok(()),
        }
    }

    /// Waits until it is unmounted, by whomever, and everything is stored.
    ///
    /// Errors: `DataLost`.
    pub async fn wait(&self) -> Result<(), MountError> {
        let mut ended = self.ended.clone();
        let outcome = ended.wait_for(Option::is_some).await;
        outcome.map_or(Ok(()), |outcome| outcome.clone().unwrap_or(Ok(())))
    }

    /// Unmounts; when it returns, everything that was written is stored.
    ///
    /// Errors: `Busy` (the mount goes on), `Refused`, `DataLost`.
    pub fn unmount(&self) -> BoxFuture<'_, Result<(), MountError>> {
        Box::pin(async move {
            self.unmount_own(false)?;
            self.wait().await
        })
    }

    /// Hides the mount now and ends it when the last file is closed.
    pub async fn detach(&self) -> Result<(), MountError> {
        self.unmount_own(true)?;
        self.wait().await
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = self.unmount_own(true) {
            tracing::warn!(%error, "cannot unmount");
        }
    }
}

/// Major and minor number of the file system that is mounted at `mount_point`, with a colon between. Asks it nothing.
pub fn device_at(mount_point: &Path) -> Option<String> {
    mounted_at(mount_point).map(|info| info.device)
}

/// Makes every call fail with ENOTCONN, if the file system `device` is still at `mount_point`. It
/// stays mounted, so that no program writes to the directory beneath it.
#[doc(hidden)]
pub fn abort(mount_point: &Path, device: &str) -> io::Result<()> {
    let connection = Connection::of(mount_point).filter(|it| it.device() == device);
    connection.map_or(Ok(()), |it| it.abort())
}

/// Whether a mount whose connection has ended is at `mount_point`.
#[doc(hidden)]
pub fn is_dead(mount_point: &Path) -> bool {
    // The kernel never responds to this from its cache, as it may to `stat`.
    let errno = || std::fs::read_dir(mount_point).err()?.raw_os_error();
    match errno() {
        // The call was running when a process died, which may have been only a worker.
        Some(libc::ECONNABORTED) => errno() == Some(libc::ENOTCONN),
        other => other == Some(libc::ENOTCONN),
    }
}

/// Aborts the connection and unmounts, if the file system `device` is still at `mount_point`.
#[doc(hidden)]
pub fn abandon(mount_point: &Path, device: &str) -> Result<(), MountError> {
    let Some(connection) = Connection::of(mount_point).filter(|it| it.device() == device) else {
        return Ok(());
    };
    // Only root may always do so. The connection also ends when its descriptors are closed.
    if let Err(error) = connection.abort() {
        tracing::debug!(%error, "cannot abort the connection");
    }
    match connection.is_there() {
        true => unmount(mount_point, true),
        false => Ok(()),
    }
}

/// Unmounts what is mounted at `mount_point`, in whatever process. `force`: detaches it even if it is in use.
///
/// Errors: `Busy`; `Refused`, also when nothing is mounted there.
pub fn unmount(mount_point: &Path, force: bool) -> Result<(), MountError> {
    let mut flags = MntFlags::empty();
    flags.set(MntFlags::MNT_DETACH, force);
    let refused = |detail: &str| refused(mount_point, "unmount", detail);
    let busy = || MountError::Busy(mount_point.to_owned());
    match umount2(mount_point, flags) {
        Ok(()) => Ok(()),
        Err(Sys::EBUSY) => Err(busy()),
        // Not root: the setuid helper may unmount what this user has mounted.
        Err(Sys::EPERM) => match fusermount::unmount(mount_point, force) {
            Err(said) if said.to_string().contains("busy") => Err(busy()),
            done => done.map_err(|said| refused(&said.to_string())),
        },
        Err(Sys::EINVAL) => Err(refused("nothing is mounted there")),
        Err(error) => Err(refused(error.desc())),
    }
}

/// Looks at the mount point, and detaches a dead mount. Call it immediately before mounting, because
/// programs can write to the disk beneath from then on.
fn prepare(mount_point: &Path, nonempty: bool) -> Result<PathBuf, MountError> {
    let mut was_covered = false;
    // Mounts may be stacked; every dead one is in the way.
    for _ in 0..16 {
        if !is_dead(mount_point) {
            break;
        }
        tracing::warn!(mount_point = %mount_point.display(), "detaching a dead mount");
        unmount(mount_point, true)?;
        was_covered = true;
    }
    // A program may have written beneath a dead mount just now, and would go on if this one failed.
    let absolute = inspect(mount_point, nonempty || was_covered)?;
    if has_files(&absolute).is_ok_and(|has| has) {
        tracing::warn!(path = %absolute.display(), "the mount hides files in the directory beneath it");
    }
    Ok(absolute)
}

/// Checks that the mount point is usable, and returns its absolute path.
fn inspect(mount_point: &Path, nonempty: bool) -> Result<PathBuf, MountError> {
    let unseen = |error| refused(mount_point, "inspect the mount point", error);
    let metadata = std::fs::metadata(mount_point).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => MountError::Missing(mount_point.to_owned()),
        io::ErrorKind::NotADirectory => MountError::NotADirectory(mount_point.to_owned()),
        _ => unseen(error),
    })?;
    if !metadata.is_dir() {
        return Err(MountError::NotADirectory(mount_point.to_owned()));
    }
    let absolute = std::fs::canonicalize(mount_point).map_err(unseen)?;
    if let Some(source_name) = heliofs_mounted_at(&absolute) {
        return Err(MountError::AlreadyMounted {
            mount_point: absolute,
            source_name,
        });
    }
    if !nonempty && has_files(&absolute)? {
        return Err(MountError::NotEmpty(absolute));
    }
    Ok(absolute)
}

fn has_files(mount_point: &Path) -> Result<bool, MountError> {
    let mut entries = std::fs::read_dir(mount_point)
        .map_err(|error| refused(mount_point, "list the mount point", error))?;
    Ok(entries.next().is_some())
}

fn heliofs_mounted_at(mount_point: &Path) -> Option<String> {
    let info = mounted_at(mount_point)?;
    // Mounts by the setuid helper and by root differ in what they show as the type.
    let ours = info.volume().is_some();
    ours.then_some(info.source)
}

/// Raises the kernel's read-ahead above the 128 KiB that FUSE mounts start with. Only root can; without it large reads are
/// slower and nothing else.
fn set_kernel_read_ahead(mount_point: &Path, kib: u32) {
    let Some(info) = mounted_at(mount_point) else {
        return;
    };
    let setting = format!("/sys/class/bdi/{}/read_ahead_kb", info.device);
    if let Err(error) = std::fs::write(&setting, kib.to_string()) {
        tracing::debug!(setting, %error, "cannot set the kernel's read-ahead");
    }
}

/// What the mount table shows as the source of a volume's mounts.
#[doc(hidden)]
pub fn source_name(volume: &str) -> String {
    format!("{SUBTYPE}:{volume}")
}

fn config(options: &MountOptions) -> Config {
    let either = |is_set, set, unset| if is_set { set } else { unset };
    let mut mount_options = vec![
        MountOption::FSName(source_name(&options.volume)),
        MountOption::Subtype(SUBTYPE.to_owned()),
        MountOption::DefaultPermissions,
        either(options.fs.read_only, MountOption::RO, MountOption::RW),
        either(options.dev, MountOption::Dev, MountOption::NoDev),
        either(options.suid, MountOption::Suid, MountOption::NoSuid),
        either(options.exec, MountOption::Exec, MountOption::NoExec),
    ];
    if !options.symfollow {
        // fuser has no name for it.
        mount_options.push(MountOption::CUSTOM(device::NOSYMFOLLOW.to_owned()));
    }
    if options.fs.atime == AtimePolicy::Off {
        mount_options.push(MountOption::NoAtime);
    }
    let mut config = Config::default();
    config.mount_options = mount_options;
    config.acl = match options.allow_other {
        true => SessionACL::All,
        false => SessionACL::Owner,
    };
    config.n_threads = Some(threads(options));
    // The loops share one clone, because a keeper has to hold every descriptor that is read from.
    config.clone_fd = false;
    config
}

/// The number of event loops.
fn threads(options: &MountOptions) -> usize {
    let processors = std::thread::available_parallelism().map_or(THREADS_MIN, usize::from);
    match options.threads {
        0 => processors.clamp(THREADS_MIN, THREADS_MAX),
        threads => threads,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_mount_point_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let refusal = |path: &Path| prepare(path, false).unwrap_err();
        let missing = dir.path().join("missing");
        assert!(matches!(refusal(&missing), MountError::Missing(_)));
        let file = dir.path().join("file");
        std::fs::write(&file, b"x").unwrap();
        for path in [&file, &file.join("below")] {
            assert!(matches!(refusal(path), MountError::NotADirectory(_)));
        }
        let error = refusal(dir.path());
        assert!(matches!(error, MountError::NotEmpty(_)));
        assert!(error.to_string().contains("not empty"));
        assert!(prepare(dir.path(), true).is_ok());
    }
}
