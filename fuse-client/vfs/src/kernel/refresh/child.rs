//! Makes one system call on the mount from a child process.
//!
//! A thread must not do that. If the worker were killed, the thread would wait for the worker's own
//! reply, and the process could never exit. The child shares the worker's memory, which makes it as
//! cheap as a thread, but keeps none of its descriptors.

#![allow(unsafe_code, reason = "a process that shares this one's memory")]

use std::ffi::{CStr, c_int, c_void};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, IntoRawFd};
use std::sync::atomic::AtomicI32;

use nix::errno::Errno;
use nix::sys::signal::{SigSet, SigmaskHow};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, RawDir, Statx, StatxFlags};

/// The child makes a few shallow calls.
const STACK_BYTES: usize = 64 << 10;

/// A program has the file's write lease. The kernel's own error would also mean a lack of processes.
pub(super) const LEASED: Errno = Errno::ETXTBSY;

/// What the child does with the file, after the kernel has looked up its path.
#[derive(Clone, Copy, Debug)]
pub(super) enum Call {
    /// Reads the attributes that the kernel has, without asking the mount.
    Stat,
    /// Changes neither owner nor group, which sends an empty SETATTR under the inode lock.
    Chown,
    /// Opens and closes the file, which writes its dirty pages back and waits for them.
    Close,
}

struct Job<'a> {
    call: Call,
    path: &'a CStr,
    parent: Pid,
    /// The child starts with the worker's table of descriptors, and not with a copy.
    shares_descriptors: bool,
    result: io::Result<Option<Statx>>,
}

impl Job<'_> {
    /// Runs in the child. It must not allocate, lock or panic.
    fn run(&self) -> io::Result<Option<Statx>> {
        if self.shares_descriptors {
            // SAFETY: the flag gives the child a table of its own first, so the worker loses nothing.
            Errno::result(unsafe {
                libc::syscall(
                    libc::SYS_close_range,
                    0,
                    u32::MAX,
                    libc::CLOSE_RANGE_UNSHARE,
                )
            })?;
        } else {
            // SAFETY: the table is a copy, and the child uses nothing in it.
            unsafe { close_each() }?;
        }
        // The next worker would take this process for a program.
        nix::sys::prctl::set_pdeathsig(nix::sys::signal::SIGKILL)?;
        if Pid::parent() != self.parent {
            return Err(Errno::ESRCH.into());
        }
        match self.call {
            Call::Stat => {
                let (flags, mask) = (AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS);
                return Ok(Some(rustix::fs::statx(CWD, self.path, flags, mask)?));
            }
            Call::Chown => rustix::fs::chown(self.path, None, None)?,
            Call::Close => {
                let file = match rustix::fs::open(self.path, OFlags::NONBLOCK, Mode::empty()) {
                    Err(rustix::io::Errno::WOULDBLOCK) => return Err(LEASED.into()),
                    opened => opened?,
                };
                nix::unistd::close(file.into_raw_fd())?;
            }
        }
        Ok(None)
    }
}

/// The seccomp profiles of older container runtimes reject the call.
fn can_close_range() -> bool {
    // SAFETY: no descriptor has this number, so nothing is closed.
    unsafe { libc::syscall(libc::SYS_close_range, u32::MAX, u32::MAX, 0) == 0 }
}

/// Closes all descriptors one by one, without allocating.
///
/// # Safety
///
/// Nothing that shares the caller's table may use any of them afterwards.
unsafe fn close_each() -> io::Result<()> {
    // SAFETY: the caller gives them up. Linux frees a descriptor even if it reports an error.
    let close = |number: c_int| unsafe { libc::syscall(libc::SYS_close, number) };
    // The table may be full.
    close(0);
    let directory = rustix::fs::open(c"/proc/self/fd", OFlags::DIRECTORY, Mode::empty())?;
    let mut buffer = [MaybeUninit::uninit(); 2048];
    let mut entries = RawDir::new(&directory, &mut buffer);
    while let Some(entry) = entries.next() {
        if let Ok(Ok(number)) = entry?.file_name().to_str().map(str::parse::<c_int>)
            && number != directory.as_raw_fd()
        {
            close(number);
        }
    }
    Ok(())
}

extern "C" fn main(job: *mut c_void) -> c_int {
    // SAFETY: `call` passes its `Job`, and does not touch it until this process has exited.
    let job = unsafe { &mut *job.cast::<Job<'_>>() };
    job.result = job.run();
    0
}

/// Blocks until the call has returned. `pid` has the child's ID before its first request.
pub(super) fn call(call: Call, path: &CStr, pid: &AtomicI32) -> io::Result<Option<Statx>> {
    let mut job = Job {
        call,
        path,
        parent: Pid::this(),
        shares_descriptors: can_close_range(),
        // It stays if the child is killed.
        result: Err(Errno::EINTR.into()),
    };
    let mut stack = Box::<[u128]>::new_uninit_slice(STACK_BYTES / size_of::<u128>());
    // No handler may run in the child, nor in this thread, whose `errno` the child uses.
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    // Without an exit signal, other threads that wait for children do not see this one.
    let mut flags = libc::CLONE_VM | libc::CLONE_PARENT_SETTID;
    if job.shares_descriptors {
        flags |= libc::CLONE_FILES;
    }
    // SAFETY: the child runs `main` on an aligned stack of its own. That stack, `job` and `pid`
    // outlive it, because the loop below ends only when there is no such child any more.
    let child = Errno::result(unsafe {
        let top = stack.as_mut_ptr_range().end;
        libc::clone(main, top.cast(), flags, (&raw mut job).cast(), pid.as_ptr())
    });
    if let Ok(child) = child {
        while waitpid(Pid::from_raw(child), Some(WaitPidFlag::__WCLONE)) == Err(Errno::EINTR) {}
    }
    mask.thread_set_mask()?;
    child?;
    job.result
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn no_descriptor_is_left_although_the_listing_takes_several_reads() {
        let null = std::fs::File::open("/dev/null").unwrap();
        let inherited: Vec<_> = (0..200).map(|_| nix::unistd::dup(&null).unwrap()).collect();
        let mut shell = Command::new("sh");
        shell.args([
            "-c",
            "for n; do test ! -e /proc/self/fd/$n || exit 1; done",
            "sh",
        ]);
        shell.args(inherited.iter().map(|it| it.as_raw_fd().to_string()));
        // SAFETY: it does not allocate, and the forked process only runs the shell afterwards.
        unsafe { shell.pre_exec(|| close_each()) };
        assert!(shell.status().unwrap().success());
    }
}
