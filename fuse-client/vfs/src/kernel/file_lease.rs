//! Finds out whether a program has taken a file's write lease with F_SETLEASE, as Samba does.
//!
//! The kernel keeps such leases to itself, and any open breaks them, including that of a probe.

use std::fs;

/// What /proc shows of a descriptor, if it belongs to an inode with this number.
fn describe(thread: u32, descriptor: u32, ino: u64) -> Option<String> {
    let text = fs::read_to_string(format!("/proc/{thread}/fdinfo/{descriptor}")).ok()?;
    let number = text.lines().find_map(|line| line.strip_prefix("ino:"))?;
    (number.trim().parse() == Ok(ino)).then_some(text)
}

fn shows_write_lease(text: &str) -> bool {
    let mut locks = text.lines().filter_map(|line| line.strip_prefix("lock:"));
    locks.any(|lock| {
        lock.split_whitespace()
            .skip(1)
            .take(3)
            .eq(["LEASE", "ACTIVE", "WRITE"])
    })
}

/// Whether `thread` has the write lease of the file. It is false for a thread that the mount cannot
/// see. `descriptors` remembers the numbers of the file, so that most calls read only one entry.
pub(super) fn is_held(thread: u32, ino: u64, descriptors: &mut Vec<u32>) -> bool {
    let known = descriptors.iter().map(|it| describe(thread, *it, ino));
    let known: Option<Vec<String>> = known.collect();
    let texts = known.filter(|it| !it.is_empty()).unwrap_or_else(|| {
        let entries = fs::read_dir(format!("/proc/{thread}/fdinfo"));
        let entries = entries.into_iter().flatten().flatten();
        let numbers = entries.filter_map(|it| it.file_name().to_str()?.parse().ok());
        let found = numbers.filter_map(|it| Some((it, describe(thread, it, ino)?)));
        let texts;
        (*descriptors, texts) = found.unzip();
        texts
    });
    texts.iter().any(|text| shows_write_lease(text))
}
