//! Ends the kernel's side of a mount whose process can't.

use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, umount2};
use nix::sys::stat::Mode;

use heliofs_proto::mount_table::MountInfo;

use super::table::mounted_at;
use crate::fuse::capabilities::{BACKGROUND_MAX, CONGESTED_FROM};

/// What is mounted at a place, whichever process serves it.
#[derive(Debug)]
pub(super) struct Connection(MountInfo);

impl Connection {
    /// `None`: nothing is mounted there. Does not ask the mount anything.
    pub(super) fn of(mount_point: &Path) -> Option<Self> {
        mounted_at(mount_point).map(Self)
    }

    /// Major and minor number of the mounted file system, as stat(2) shows them too.
    pub(super) fn device(&self) -> &str {
        &self.0.device
    }

    /// Whether nothing else is there by now, nor nothing.
    pub(super) fn is_there(&self) -> bool {
        mounted_at(&self.0.mount_point).is_some_and(|now| now.device == self.0.device)
    }

    /// Writes to one of the connection's files in the `fusectl` file system.
    fn control(&self, name: &str, value: u16) -> io::Result<()> {
        let minor = self.0.device.rsplit(':').next().unwrap_or_default();
        let path = format!("/sys/fs/fuse/connections/{minor}/{name}");
        std::fs::write(path, value.to_string())
    }

    /// Gives an inherited connection the queue that this release asks for when it mounts.
    pub(super) fn lengthen_queue(&self) {
        let lengthened = (self.control("max_background", BACKGROUND_MAX))
            .and_then(|()| self.control("congestion_threshold", CONGESTED_FROM));
        if let Err(error) = lengthened {
            tracing::debug!(%error, "the kernel's queue keeps its length");
        }
    }

    /// Whoever waits for the mount gets an error, and the mount stays where it is and answers `ENOTCONN`. Nothing is done if
    /// something else is there by now, or nothing.
    ///
    /// Source: Documentation/filesystems/fuse.rst, "Aborting a filesystem connection".
    pub(super) fn abort(&self) -> io::Result<()> {
        if !self.is_there() {
            return Ok(());
        }
        match self.control("abort", 1) {
            // That file system is not mounted everywhere.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            done => return done,
        }
        // A forced unmount aborts first. Held open, the mount is in use and stays, so that nobody writes into the directory below.
        let place = &self.0.mount_point;
        let _held = open(place, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
        match umount2(place, MntFlags::MNT_FORCE) {
            Ok(()) | Err(Errno::EBUSY) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
