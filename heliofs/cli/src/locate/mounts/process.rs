//! Tells whether the process of a mount runs, also if it is in another PID namespace.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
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
    stat_field(pid, 3).is_some_and(|state| state.starts_with(['Z', 'X']))
}

/// When a process of this PID namespace started, in clock ticks since boot.
pub(super) fn started(pid: u32) -> Option<u64> {
    stat_field(pid, 22)?.parse().ok()
}

/// A field after the process's name, by its number in proc_pid_stat(5).
fn stat_field(pid: u32, number: usize) -> Option<String> {
    // After `unshare --pid`, /proc may still have the numbers of the outer namespace.
    let own = std::process::id().to_string();
    if fs::read_link("/proc/self").ok()? != Path::new(&own) {
        return None;
    }
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name may contain parentheses itself.
    let (_, from_third) = stat.rsplit_once(") ")?;
    from_third.split(' ').nth(number - 3).map(str::to_owned)
}

/// Whether a process was started with exactly this path.
pub(super) fn has_argument(pid: u32, path: &Path) -> bool {
    let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    arguments
        .split(|byte| *byte == 0)
        .any(|it| it == path.as_os_str().as_bytes())
}

/// Whether a process listens at a socket. It does not wait for one that hangs.
pub(super) fn listens(path: &Path) -> bool {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let connected = socket(AddressFamily::Unix, SockType::Stream, flags, None)
        .and_then(|socket| connect(socket.as_raw_fd(), &UnixAddr::new(path)?));
    matches!(connected, Ok(()) | Err(Errno::EAGAIN))
}
