//! A worker as its keeper sees it: a child process and a link.

use std::ffi::OsStr;
use std::fmt;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{sleep, timeout};

use crate::service::mount::link::{Descriptors, Link};
use crate::service::mount::messages::Message;

/// How often the keeper looks for a worker that has died and cannot exit.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The highest status with which a command reports a failure. A panic exits with 101.
const FAILURE_STATUS_MAX: u8 = 4;

/// The flag of a thread that has taken a fatal signal. After SIGABRT or SIGSEGV, no thread exits
/// until all have stopped for the core dump. Source: include/linux/sched.h.
const PF_SIGNALED: u64 = 0x400;

/// How a worker has ended.
#[derive(Clone, Copy, Debug)]
pub(super) enum End {
    Exited(ExitStatus),
    /// It was killed, but a thread waits in the kernel until somebody serves the mount again, or
    /// for a cache disk.
    Stuck,
}

impl End {
    /// The exit status of a worker that has ended by its own decision. `None` after a crash.
    pub(super) fn orderly(self) -> Option<u8> {
        let Self::Exited(status) = self else {
            return None;
        };
        u8::try_from(status.code()?)
            .ok()
            .filter(|it| *it <= FAILURE_STATUS_MAX)
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited(status) => status.fmt(f),
            Self::Stuck => f.write_str("killed by a signal"),
        }
    }
}

pub(super) enum Event {
    Said(Message, Descriptors),
    Ended(End),
}

/// See the module.
pub(super) struct Child {
    pub(super) pid: u32,
    pub(super) link: Link,
    process: tokio::process::Child,
    in_proc: Option<PathBuf>,
}

impl Child {
    /// `label` tells the workers of different mounts apart in a process list. Call it on the main
    /// thread, because the worker dies with the thread that has started it.
    pub(super) fn spawn(executable: &Path, label: &OsStr) -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        // No other thread of a keeper starts processes, so only this one inherits it.
        fcntl(&theirs, FcntlArg::F_SETFD(FdFlag::empty()))?;
        let link = Link::new(ours.into())?;
        let mut command = tokio::process::Command::new(executable);
        fuse_client::mount::use_own_libraries(command.as_std_mut());
        let process = command
            .arg0("heliofs")
            .arg("mount-worker")
            .arg(label)
            .arg(theirs.as_raw_fd().to_string())
            .spawn()?;
        let pid = process.id().expect("nobody has waited for it yet");
        Ok(Self {
            pid,
            in_proc: find_in_proc(pid),
            link,
            process,
        })
    }

    /// Its next message, or its end once all messages are read. The future may be dropped.
    pub(super) async fn next(&mut self) -> Event {
        loop {
            match timeout(LOOK_EVERY, self.link.receive()).await {
                Ok(Ok((message, descriptors))) => return Event::Said(message, descriptors),
                Ok(Err(_)) => return Event::Ended(self.ended().await),
                Err(_) => {
                    if let Some(end) = self.end() {
                        return Event::Ended(end);
                    }
                }
            }
        }
    }

    fn end(&mut self) -> Option<End> {
        match self.process.try_wait() {
            Ok(Some(status)) => Some(End::Exited(status)),
            Ok(None) | Err(_) => is_stuck(self.in_proc.as_ref()?).then_some(End::Stuck),
        }
    }

    /// Waits until it neither reads requests nor writes to the disk. The future may be dropped.
    pub(super) async fn ended(&mut self) -> End {
        loop {
            tokio::select! {
                Ok(status) = self.process.wait() => return End::Exited(status),
                () = sleep(LOOK_EVERY) => {}
            }
            if let Some(end) = self.end() {
                return end;
            }
        }
    }

    pub(super) fn signal(&self, signal: Signal) {
        // Once it has been waited for, its number may be another process's.
        if self.process.id().is_some()
            && let Err(error) = kill(Pid::from_raw(self.pid.cast_signed()), signal)
        {
            tracing::warn!(pid = self.pid, %signal, %error, "cannot signal the worker");
        }
    }

    pub(super) async fn kill(&mut self) -> End {
        self.signal(Signal::SIGKILL);
        self.ended().await
    }
}

/// The directory of the child `pid` in `/proc`, which may be that of an outer PID namespace.
fn find_in_proc(pid: u32) -> Option<PathBuf> {
    let (own, pid) = (fs::read_link("/proc/self").ok()?, pid.to_string());
    let is_child = |process: &PathBuf| {
        let status = fs::read_to_string(process.join("status")).unwrap_or_default();
        let last = |field: &str| {
            let line = status.lines().find(|it| it.starts_with(field))?;
            line.split_whitespace().next_back()
        };
        last("PPid:") == own.to_str() && last("NSpid:").or(last("Pid:")) == Some(pid.as_str())
    };
    let all = fs::read_dir("/proc").ok()?.flatten().map(|it| it.path());
    let likely = Path::new("/proc").join(&pid);
    std::iter::once(likely).chain(all).find(is_child)
}

/// Whether all that is left of a process are threads that wait for the mount itself: those that send
/// invalidations, and those that make calls on it. The writer of a hung cache disk may be left too,
/// because its lock keeps the next worker out of its slot. Source: proc_pid_stat(5).
fn is_stuck(process: &Path) -> bool {
    let stat = |path: &Path| fs::read_to_string(path.join("stat")).unwrap_or_default();
    let is_dead = |stat: &str| {
        let fields = stat.rsplit(") ").next().unwrap_or_default();
        let flags: Option<u64> = fields.split(' ').nth(6).and_then(|it| it.parse().ok());
        fields.starts_with(['Z', 'X']) || flags.is_some_and(|it| it & PF_SIGNALED != 0)
    };
    if !is_dead(&stat(process)) {
        return false;
    }
    let threads = fs::read_dir(process.join("task"))
        .into_iter()
        .flatten()
        .flatten();
    let alive: Vec<_> = threads
        .map(|it| stat(&it.path()))
        .filter(|it| !is_dead(it))
        .collect();
    let harmless = ["(heliofs-tell", "(heliofs-wake)", "(heliofs-cache)"];
    let waits = |stat: &String| harmless.iter().any(|name| stat.contains(name));
    !alive.is_empty() && alive.iter().all(waits)
}
