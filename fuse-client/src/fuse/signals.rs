//! Finds out which signal interrupted a thread, which FUSE_INTERRUPT does not say.

use std::path::Path;
use std::sync::LazyLock;

use procfs_core::FromRead;
use procfs_core::process::Stat;

/// The most urgent signal that is pending for a thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Pending {
    /// The process dies as soon as the system call returns.
    Fatal,
    /// SIGINT, which a program in the foreground of a terminal handles.
    CtrlC,
    /// Anything else, such as a handled SIGTERM, a timer, SIGCHLD, a stop or a debugger.
    Harmless,
    /// The thread is not visible in the mount's `/proc`, so the signal may be harmless.
    Unknown,
}

const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// Signals whose default action does not terminate the process. Source: signal(7).
const SURVIVED: u64 = bit(libc::SIGCHLD)
    | bit(libc::SIGCONT)
    | bit(libc::SIGURG)
    | bit(libc::SIGWINCH)
    | bit(libc::SIGSTOP)
    | bit(libc::SIGTSTP)
    | bit(libc::SIGTTIN)
    | bit(libc::SIGTTOU);

/// Whether `/proc` belongs to the mount's PID namespace, in which the kernel numbers the callers.
static PROC_IS_OURS: LazyLock<bool> = LazyLock::new(|| {
    let own = std::process::id().to_string();
    std::fs::read_link("/proc/self").is_ok_and(|link| link == Path::new(&own))
});

pub(super) fn pending(thread: u32) -> Pending {
    if !*PROC_IS_OURS {
        return Pending::Unknown;
    }
    // The program's name, which is part of the file, need not be UTF-8.
    let status = std::fs::read(format!("/proc/{thread}/status")).ok();
    match status.and_then(|status| classify(&String::from_utf8_lossy(&status))) {
        // PostgreSQL cancels a query with SIGINT, and panics if an fsync then fails.
        Some(Pending::CtrlC) if !is_in_foreground(thread) => Pending::Harmless,
        pending => pending.unwrap_or(Pending::Unknown),
    }
}

fn is_in_foreground(thread: u32) -> bool {
    Stat::from_file(format!("/proc/{thread}/stat")).is_ok_and(|it| it.tpgid == it.pgrp)
}

/// Whether two live threads belong to one process.
pub(super) fn same_process(one: u32, other: u32) -> bool {
    Path::new(&format!("/proc/{one}/task/{other}")).exists()
}

/// Source: proc_pid_status(5).
fn classify(status: &str) -> Option<Pending> {
    let mask = |name: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(name))?;
        u64::from_str_radix(value.trim(), 16).ok()
    };
    let pending = (mask("SigPnd:")? | mask("ShdPnd:")?) & !mask("SigBlk:")? & !mask("SigIgn:")?;
    Some(if pending & !mask("SigCgt:")? & !SURVIVED != 0 {
        Pending::Fatal
    } else if pending & bit(libc::SIGINT) != 0 {
        Pending::CtrlC
    } else {
        Pending::Harmless
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_is_classified_by_what_it_will_do() {
        let of = |signal, blocked: u64, caught: u64| {
            let pending = bit(signal);
            let status = format!(
                "SigPnd:\t0\nShdPnd:\t{pending:x}\nSigBlk:\t{blocked:x}\nSigIgn:\t0\nSigCgt:\t{caught:x}\n"
            );
            classify(&status).unwrap()
        };
        assert_eq!(of(libc::SIGALRM, 0, 0), Pending::Fatal);
        assert_eq!(of(libc::SIGALRM, 0, !0), Pending::Harmless);
        assert_eq!(of(libc::SIGINT, 0, !0), Pending::CtrlC);
        assert_eq!(of(libc::SIGINT, !0, 0), Pending::Harmless);
        assert_eq!(of(libc::SIGTERM, 0, !0), Pending::Harmless);
        assert_eq!(of(libc::SIGTSTP, 0, 0), Pending::Harmless);
        assert_eq!(pending(0), Pending::Unknown);
    }
}
