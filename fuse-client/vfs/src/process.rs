//! What /proc shows of the threads that make calls. It shows nothing of a thread that has ended, or
//! of one outside the mount's PID namespace, which the kernel numbers 0.

/// The numbers in one line of proc_pid_status(5).
fn status(thread: u32, field: &str) -> Option<Vec<u32>> {
    // In the /proc of another PID namespace, the number is some other thread's.
    if std::fs::read_link("/proc/self").ok()?.to_str()? != std::process::id().to_string() {
        return None;
    }
    // The program's name, which is part of the file, need not be UTF-8.
    let status = std::fs::read(format!("/proc/{thread}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    line.split_whitespace().map(|it| it.parse().ok()).collect()
}

/// The supplementary groups of a thread.
pub(crate) fn groups_of(thread: u32) -> Option<Vec<u32>> {
    status(thread, "Groups:")
}

/// The process that a thread belongs to.
pub(crate) fn process_of(thread: u32) -> Option<u32> {
    status(thread, "Tgid:")?.first().copied()
}

/// The user as whom a thread accesses files now.
pub(crate) fn user_of(thread: u32) -> Option<u32> {
    status(thread, "Uid:")?.last().copied()
}
