//! What /proc shows of the threads that make calls. It shows nothing of a thread that has ended, or
//! of one outside the mount's PID namespace, which the kernel numbers 0.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::time::{Duration, Instant};

/// The numbers in one line of proc_pid_status(5).
fn status(thread: u32, field: &str) -> Option<Vec<u32>> {
    let line = status_line(thread, field)?;
    line.split_whitespace().map(|it| it.parse().ok()).collect()
}

fn read(thread: u32, file: &str) -> Option<String> {
    // In the /proc of another PID namespace, the number is some other thread's.
    if std::fs::read_link("/proc/self").ok()?.to_str()? != std::process::id().to_string() {
        return None;
    }
    // The program's name, which is part of `status`, need not be UTF-8.
    let bytes = std::fs::read(format!("/proc/{thread}/{file}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn status_line(thread: u32, field: &str) -> Option<String> {
    let status = read(thread, "status")?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    Some(line.to_owned())
}

/// How long a thread may take to fall asleep after it has sent its request.
const SLEEP_WAIT: Duration = Duration::from_millis(100);

/// The system call of a thread that waits for a reply, with its arguments.
fn waiting_call(thread: u32) -> Option<String> {
    let deadline = Instant::now() + SLEEP_WAIT;
    loop {
        let call = read(thread, "syscall")?;
        if !call.starts_with("running") || Instant::now() >= deadline {
            return Some(call);
        }
        std::thread::sleep(Duration::from_micros(20));
    }
}

/// The number of that call.
pub(crate) fn current_call(thread: u32) -> Option<libc::c_long> {
    waiting_call(thread)?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

/// Whether a thread that waits for a write is known to be in a call with RWF_NOAPPEND.
pub(crate) fn asks_not_to_append(thread: u32) -> bool {
    waiting_call(thread).is_some_and(|call| has_noappend(&call))
}

/// `call` is the number of a system call and its six arguments. Source: proc_pid_syscall(5).
fn has_noappend(call: &str) -> bool {
    let mut words = call.split_whitespace();
    let is_pwritev2 = words.next().and_then(|it| it.parse().ok()) == Some(libc::SYS_pwritev2);
    let flags = (words.nth(5)).and_then(|it| u64::from_str_radix(it.strip_prefix("0x")?, 16).ok());
    is_pwritev2 && flags.is_some_and(|it| it & libc::RWF_NOAPPEND as u64 != 0)
}

/// Whether a thread's process is known to have an io_uring or AIO context. It may wait for a page
/// fault of that process.
pub(crate) fn has_asynchronous_io(thread: u32) -> bool {
    read(thread, "maps").is_some_and(|it| it.contains("[io_uring]") || it.contains("/[aio]"))
}

/// Whether Landlock may restrict a thread. That takes this flag, or else CAP_SYS_ADMIN.
pub(crate) fn may_be_sandboxed(thread: u32) -> bool {
    status(thread, "NoNewPrivs:").is_none_or(|flag| flag != [0])
}

const CAP_CHOWN: u32 = 0;
const CAP_DAC_OVERRIDE: u32 = 1;
const CAP_FOWNER: u32 = 3;
const CAP_FSETID: u32 = 4;

fn has_capability(thread: u32, capability: u32) -> Option<bool> {
    let effective = u64::from_str_radix(status_line(thread, "CapEff:")?.trim(), 16).ok()?;
    Some(effective & (1 << capability) != 0)
}

/// Whether a thread has CAP_DAC_OVERRIDE.
pub(crate) fn overrides_permissions(thread: u32) -> Option<bool> {
    has_capability(thread, CAP_DAC_OVERRIDE)
}

/// Whether a thread is known to have CAP_FOWNER or CAP_CHOWN in a user namespace that maps `owner`.
pub(crate) fn overrides_owner(thread: u32, owner: u32) -> bool {
    let has = |capability: u32| has_capability(thread, capability) == Some(true);
    (has(CAP_FOWNER) || has(CAP_CHOWN)) && maps_user(thread, owner)
}

/// The same for CAP_FSETID.
pub(crate) fn keeps_setgid(thread: u32, owner: u32) -> bool {
    has_capability(thread, CAP_FSETID) == Some(true) && maps_user(thread, owner)
}

/// Whether a thread's capabilities apply to the files of `owner`.
pub(crate) fn maps_user(thread: u32, owner: u32) -> bool {
    let maps_owner = |line: &str| {
        let numbers: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
        matches!(numbers[..], [_, first, count] if (first..first + count).contains(&owner.into()))
    };
    read(thread, "uid_map").is_some_and(|map| map.lines().any(maps_owner))
}

/// The supplementary groups of a thread.
pub(crate) fn groups_of(thread: u32) -> Option<Vec<u32>> {
    status(thread, "Groups:")
}

/// The process that a thread belongs to.
pub(crate) fn process_of(thread: u32) -> Option<u32> {
    status(thread, "Tgid:")?.first().copied()
}

/// Whether `process` exists and has this thread.
#[allow(unsafe_code, reason = "no crate wraps tgkill")]
pub(crate) fn is_thread_of(thread: u32, process: u32) -> bool {
    // SAFETY: The call takes only numbers, and signal 0 is not sent.
    let result = unsafe { libc::syscall(libc::SYS_tgkill, process, thread, 0) };
    result == 0 || nix::errno::Errno::last() == nix::errno::Errno::EPERM
}

/// The user as whom a thread accesses files now.
pub(crate) fn user_of(thread: u32) -> Option<u32> {
    status(thread, "Uid:")?.last().copied()
}

/// Every process with its parent.
fn parents() -> Vec<(u32, u32)> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter_map(|it| it.file_name().to_str()?.parse().ok());
    let with_parent = |process| Some((process, *status(process, "PPid:")?.first()?));
    processes.filter_map(with_parent).collect()
}

/// The [users](crate::file::buffer::fence::Fence::users) for whom write locks count. Each lock is given
/// as the user who opened its descriptor, and the process that took it.
pub(crate) fn users_of_locks(locks: HashSet<(Option<u32>, u32)>) -> HashSet<Option<u32>> {
    let (mut users, parents) = (HashSet::new(), LazyCell::new(parents));
    for (opener, process) in locks {
        users.insert(opener);
        // A process that has exited has no descriptors, and its children have another parent.
        if status(process, "FDSize:").is_none_or(|size| size == [0]) {
            if opener == Some(0) {
                // Root may have left the lock to a daemon of any user.
                users.insert(None);
            }
            continue;
        }
        let (mut family, mut others) = (vec![process], parents.clone());
        while let Some(member) = family.pop() {
            users.extend(user_of(member).map(Some));
            let children = others.extract_if(.., |(_, parent)| *parent == member);
            family.extend(children.map(|(child, _)| child));
        }
    }
    users
}
