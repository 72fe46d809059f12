//! A process beside each mount that ends the kernel's connection when the mount's own was killed and can't end.
//!
//! The kernel aborts a connection when the last thread that has /dev/fuse open is gone. A thread that was just telling the kernel
//! to forget a name waits there for the lock of the directory, and no signal ends that; a program that is making a file in the
//! directory has the lock, and waits for an answer of the process that was killed. Neither would ever end, nor would whoever
//! comes near the mount.
//!
//! A second process it is since nothing within the first can outlive it, and the kernel tells a child of its parent's death when
//! the thread that started it is gone, whatever becomes of the others.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Pid, getppid, setsid};

use super::connection::Connection;

/// What the kernel sends the guard when the mount's process dies. Not one that others send to all processes of a service or a
/// terminal: with the mount alive the guard must do nothing.
const DEATH: Signal = Signal::SIGUSR1;

/// The guard's process, as long as the mount needs it.
#[doc(hidden)]
#[derive(Debug)]
pub struct Guard(Child);

impl Guard {
    /// `program` is called with `mount-guard`, the mount point and this process's id, and calls [`stand`]. It hears of the end of
    /// the calling thread, which has to live as long as the mount.
    pub fn start(program: &Path, mount_point: &Path) -> Option<Self> {
        let mut command = Command::new(program);
        super::use_own_libraries(&mut command);
        let child = command
            .arg0("heliofs")
            .arg("mount-guard")
            .arg(mount_point)
            .arg(std::process::id().to_string())
            // A directory in use can't be unmounted.
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        if let Err(error) = &child {
            tracing::warn!(%error, "cannot start the mount's guard process: if this process is killed, programs that use the mount may hang until you run `heliofs umount --force`");
        }
        child.ok().map(Self)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // Before this process ends, which may take long: by then another mount may be in the same place, with the same numbers.
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            tracing::debug!(%error, "the mount's guard process had already exited");
        }
    }
}

/// The whole life of a guard: returns when `parent`, which serves what is mounted there, has died and the connection is aborted.
pub fn stand(mount_point: &Path, parent: i32) -> io::Result<()> {
    SigSet::all().thread_block()?;
    // A mount in the background leaves the terminal's session only after this process began. Fails for whoever leads one already.
    let _ = setsid();
    set_pdeathsig(DEATH)?;
    let connection = Connection::of(mount_point).ok_or(io::ErrorKind::NotFound)?;
    if getppid() == Pid::from_raw(parent) {
        SigSet::from(DEATH).wait()?;
    }
    connection.abort()
}
