//! Tells whether the process of a mount runs, also if it is in another PID namespace.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket};
use nix::unistd::Pid;

/// The PID namespace of this process, or `None` if /proc does not show one.
pub(super) fn namespace() -> Option<u64> {
    fs::metadata("/proc/self/ns/pid").ok().map(|it| it.ino())
}

/// Whether a process of this PID namespace runs. A zombie does not.
pub(super) fn runs(pid: u32) -> bool {
    kill(Pid::from_raw(pid.cast_signed()), None) != Err(Errno::ESRCH) && !is_zombie(pid)
}

fn is_zombie(pid: u32) -> bool {
    // After `unshare --pid`, /proc may still have the numbers of the outer namespace.
    let own = std::process::id().to_string();
    if !fs::read_link("/proc/self").is_ok_and(|it| it == Path::new(&own)) {
        return false;
    }
    // In proc_pid_stat(5), the state follows the name, which may contain parentheses itself.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| rest.starts_with(['Z', 'X']))
}

/// Whether a process listens at a socket. It does not wait for one that hangs.
pub(super) fn listens(path: &Path) -> bool {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let connected = socket(AddressFamily::Unix, SockType::Stream, flags, None)
        .and_then(|socket| connect(socket.as_raw_fd(), &UnixAddr::new(path)?));
    matches!(connected, Ok(()) | Err(Errno::EAGAIN))
}
