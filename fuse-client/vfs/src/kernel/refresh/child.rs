//! A child process that makes system calls on the mount, one at a time.
//!
//! A thread must not do that. If the worker were killed, the thread would wait for the worker's own
//! reply, and the process could never exit. The child shares the worker's memory, so starting it
//! copies nothing. Its only descriptor is a socket, on which it takes calls until it is idle.

#![allow(unsafe_code, reason = "a process that shares this one's memory")]

use std::ffi::{CStr, c_int, c_void};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{SigSet, SigmaskHow};
use nix::sys::socket::{self, AddressFamily, MsgFlags, Shutdown, SockFlag, SockType, sockopt};
use nix::sys::time::TimeVal;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, RawDir, StatxFlags};

/// The child makes a few shallow calls.
const STACK_BYTES: usize = 64 << 10;

/// A child exits when it has had no call for this long.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// A call's kind and its path.
const REQUEST_BYTES_MAX: usize = 1 + libc::PATH_MAX as usize;

/// A program has the file's write lease. The kernel's own error would also mean a lack of processes.
pub(super) const LEASED: Errno = Errno::ETXTBSY;

/// What the child does with the file, after the kernel has looked up its path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Call {
    /// Reads the attributes that the kernel has, without asking the mount.
    Stat,
    /// Changes neither owner nor group, which sends an empty SETATTR under the inode lock.
    Chown,
    /// Opens and closes the file, which writes its dirty pages back and waits for them.
    Close,
}

/// The attributes that the kernel has.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seen {
    pub(super) size: u64,
    pub(super) mode: u32,
    /// In nanoseconds.
    pub(super) ctime: i128,
}

/// The child's first message has its process ID, and the others have a [`Seen`] or zeros.
type Values = [i64; 4];

/// Sends an error number, and the values behind it.
fn respond(socket: c_int, result: Result<Values, Errno>) -> Result<usize, Errno> {
    let [a, b, c, d] = result.unwrap_or_default();
    let words = [result.err().map_or(0, |it| it as i64), a, b, c, d].map(i64::to_ne_bytes);
    socket::send(socket, words.as_flattened(), MsgFlags::MSG_NOSIGNAL)
}

/// A running child. It exits when this is dropped.
pub(super) struct Child {
    pub(super) pid: i32,
    socket: OwnedFd,
}

impl Child {
    /// Blocks until the child is ready.
    pub(super) fn start() -> io::Result<Self> {
        let (family, flags) = (AddressFamily::Unix, SockFlag::SOCK_CLOEXEC);
        let (socket, theirs) = socket::socketpair(family, SockType::SeqPacket, None, flags)?;
        let idle = TimeVal::new(IDLE_MAX.as_secs() as _, 0);
        socket::setsockopt(&theirs, sockopt::ReceiveTimeout, &idle)?;
        let thread = std::thread::Builder::new().name("heliofs-probe".to_owned());
        thread.spawn(move || supervise(theirs))?;
        let mut child = Self { pid: 0, socket };
        child.pid = child.receive()?[0] as i32;
        Ok(child)
    }

    /// The process ID of a child that has exited may belong to a program by now.
    pub(super) fn has_exited(&self) -> bool {
        socket::recv(self.socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT)
            != Err(Errno::EAGAIN)
    }

    /// Begins a call. A child that has stopped taking calls fails it without any effect.
    pub(super) fn send(&self, call: Call, path: &CStr) -> io::Result<()> {
        let request = [&[call as u8], path.to_bytes_with_nul()].concat();
        if request.len() > REQUEST_BYTES_MAX {
            return Err(Errno::ENAMETOOLONG.into());
        }
        socket::send(self.socket.as_raw_fd(), &request, MsgFlags::MSG_NOSIGNAL)?;
        Ok(())
    }

    /// Blocks until the call has returned. The error is EINTR if the child was killed.
    pub(super) fn result(&self, call: Call) -> io::Result<Option<Seen>> {
        let [size, mode, seconds, nanos] = self.receive()?;
        Ok((call == Call::Stat).then_some(Seen {
            size: size.cast_unsigned(),
            mode: mode as u32,
            ctime: i128::from(seconds) * 1_000_000_000 + i128::from(nanos),
        }))
    }

    fn receive(&self) -> io::Result<Values> {
        let (socket, mut words) = (self.socket.as_raw_fd(), [[0; 8]; 5]);
        loop {
            match socket::recv(socket, words.as_flattened_mut(), MsgFlags::empty()) {
                Err(Errno::EINTR) => {}
                Ok(0) | Err(Errno::ECONNRESET) => return Err(Errno::EINTR.into()),
                Err(errno) => return Err(errno.into()),
                Ok(_) => break,
            }
        }
        match words.map(i64::from_ne_bytes) {
            [0, values @ ..] => Ok(values),
            [errno, ..] => Err(io::Error::from_raw_os_error(errno as i32)),
        }
    }
}

/// What the child gets from its thread.
struct Job {
    socket: c_int,
    parent: Pid,
}

/// Starts the child and waits for its end. The child uses this thread's `errno`, so the thread does
/// nothing else, and neither of them runs a signal handler.
fn supervise(socket: OwnedFd) {
    let mut job = Job {
        socket: socket.as_raw_fd(),
        parent: Pid::this(),
    };
    let mut stack = Box::<[u128]>::new_uninit_slice(STACK_BYTES / size_of::<u128>());
    let child = SigSet::all()
        .thread_swap_mask(SigmaskHow::SIG_SETMASK)
        .and_then(|_| {
            // SAFETY: the child runs `main` on an aligned stack of its own. That stack and `job` outlive
            // it, because the loop below ends only when there is no such child any more. Without an exit
            // signal, other threads that wait for children do not see this one.
            Errno::result(unsafe {
                let top = stack.as_mut_ptr_range().end;
                libc::clone(main, top.cast(), libc::CLONE_VM, (&raw mut job).cast())
            })
        });
    match child {
        Ok(child) => {
            // The other end must notice when the child has gone.
            drop(socket);
            let (child, flags) = (Pid::from_raw(child), Some(WaitPidFlag::__WCLONE));
            while waitpid(child, flags) == Err(Errno::EINTR) {}
        }
        // If this fails too, the closed socket says that there is no child.
        Err(errno) => drop(respond(job.socket, Err(errno))),
    }
}

/// This and what it calls must not allocate, lock or panic.
extern "C" fn main(job: *mut c_void) -> c_int {
    // SAFETY: `supervise` passes its `Job`, and does not touch it until this process has exited.
    let job = unsafe { &*job.cast::<Job>() };
    let ready = prepare(job).map(|()| [Pid::this().as_raw().into(), 0, 0, 0]);
    c_int::from(
        respond(job.socket, ready)
            .and(ready)
            .and_then(|_| serve(job.socket))
            .is_err(),
    )
}

fn prepare(job: &Job) -> Result<(), Errno> {
    // SAFETY: the table of descriptors is a copy, and the child uses nothing else in it.
    unsafe { close_others(job.socket) }?;
    // The next worker would take this process for a program.
    nix::sys::prctl::set_pdeathsig(nix::sys::signal::SIGKILL)?;
    if Pid::parent() != job.parent {
        return Err(Errno::ESRCH);
    }
    Ok(())
}

fn serve(socket: c_int) -> Result<(), Errno> {
    let mut request = [0; REQUEST_BYTES_MAX];
    loop {
        match socket::recv(socket, &mut request, MsgFlags::empty()) {
            Ok(0) => return Ok(()),
            Ok(_) => drop(respond(socket, perform(&request))?),
            // A call that was sent before this is still received, and later ones fail.
            Err(Errno::EAGAIN) => socket::shutdown(socket, Shutdown::Read)?,
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno),
        }
    }
}

fn errno(error: rustix::io::Errno) -> Errno {
    Errno::from_raw(error.raw_os_error())
}

fn perform([call, path @ ..]: &[u8; REQUEST_BYTES_MAX]) -> Result<Values, Errno> {
    let path = CStr::from_bytes_until_nul(path).map_err(|_| Errno::EINVAL)?;
    if *call == Call::Stat as u8 {
        let (flags, mask) = (AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS);
        let seen = rustix::fs::statx(CWD, path, flags, mask).map_err(errno)?;
        let (size, ctime) = (seen.stx_size.cast_signed(), seen.stx_ctime);
        return Ok([
            size,
            seen.stx_mode.into(),
            ctime.tv_sec,
            ctime.tv_nsec.into(),
        ]);
    } else if *call == Call::Chown as u8 {
        rustix::fs::chown(path, None, None).map_err(errno)?;
    } else {
        let file = match rustix::fs::open(path, OFlags::NONBLOCK, Mode::empty()) {
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(LEASED),
            opened => opened.map_err(errno)?,
        };
        nix::unistd::close(file.into_raw_fd())?;
    }
    Ok(Values::default())
}

/// Closes all descriptors except `kept`, without allocating.
///
/// # Safety
///
/// Nothing that shares the caller's table may use any of them afterwards.
unsafe fn close_others(kept: c_int) -> Result<(), Errno> {
    // SAFETY: the caller gives them up.
    let close = |first: c_int, last: c_int| unsafe {
        first > last || libc::syscall(libc::SYS_close_range, first, last, 0) == 0
    };
    if close(0, kept - 1) && close(kept + 1, c_int::MAX) {
        return Ok(());
    }
    // SAFETY: the same. The seccomp profiles of older container runtimes reject the call above.
    unsafe { close_each(kept) }
}

/// Like [`close_others`], one by one.
///
/// # Safety
///
/// The same.
unsafe fn close_each(kept: c_int) -> Result<(), Errno> {
    // SAFETY: the caller gives them up. Linux frees a descriptor even if it reports an error.
    let close = |number: c_int| unsafe { libc::syscall(libc::SYS_close, number) };
    // The table may be full.
    close((kept == 0).into());
    let directory = rustix::fs::open(c"/proc/self/fd", OFlags::DIRECTORY, Mode::empty());
    let directory = directory.map_err(errno)?;
    let mut buffer = [MaybeUninit::uninit(); 2048];
    let mut entries = RawDir::new(&directory, &mut buffer);
    while let Some(entry) = entries.next() {
        if let Ok(Ok(number)) = entry
            .map_err(errno)?
            .file_name()
            .to_str()
            .map(str::parse::<c_int>)
            && ![kept, directory.as_raw_fd()].contains(&number)
        {
            close(number);
        }
    }
    Ok(())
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
        unsafe { shell.pre_exec(|| Ok(close_each(1)?)) };
        assert!(shell.status().unwrap().success());
    }

    #[test]
    fn one_child_makes_many_calls_and_rejects_the_next_once_it_has_exited() {
        let child = Child::start().unwrap();
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", child.pid));
        assert_eq!(descriptors.unwrap().count(), 1);
        child.send(Call::Close, c"/no/such/file").unwrap();
        let missing = child.result(Call::Close).unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
        child.send(Call::Stat, c"/dev/null").unwrap();
        assert_eq!(child.result(Call::Stat).unwrap().unwrap().mode, 0o20666);
        // It exits by itself when it is idle.
        assert_eq!(
            child.receive().unwrap_err().kind(),
            io::ErrorKind::Interrupted
        );
        assert!(child.send(Call::Stat, c"/dev/null").is_err());
    }
}
