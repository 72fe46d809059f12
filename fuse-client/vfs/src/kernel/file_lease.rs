//! Finds out whether a program has taken a file's write lease with F_SETLEASE, as Samba does.
//!
//! The kernel keeps such leases to itself, and any open breaks them, including that of a probe.

use std::collections::{HashMap, HashSet};
use std::fs;

use parking_lot::Mutex;

/// What /proc shows of a descriptor.
struct Descriptor {
    number: u32,
    ino: u64,
    has_write_lease: bool,
}

fn describe(thread: u32, number: u32) -> Option<Descriptor> {
    let text = fs::read_to_string(format!("/proc/{thread}/fdinfo/{number}")).ok()?;
    let ino = text.lines().find_map(|line| line.strip_prefix("ino:"))?;
    Some(Descriptor {
        number,
        ino: ino.trim().parse().ok()?,
        has_write_lease: shows_write_lease(&text),
    })
}

fn describe_all(thread: u32) -> impl Iterator<Item = Descriptor> {
    let entries = fs::read_dir(format!("/proc/{thread}/fdinfo"));
    let entries = entries.into_iter().flatten().flatten();
    entries.filter_map(move |it| describe(thread, it.file_name().to_str()?.parse().ok()?))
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
    let of_file = |it: &Descriptor| it.ino == ino;
    let known = descriptors
        .iter()
        .map(|it| describe(thread, *it).filter(of_file));
    let known: Option<Vec<Descriptor>> = known.collect();
    let known = known.filter(|it| !it.is_empty());
    let found = known.unwrap_or_else(|| describe_all(thread).filter(of_file).collect());
    *descriptors = found.iter().map(|it| it.number).collect();
    found.iter().any(|it| it.has_write_lease)
}

/// Like [`is_held`] for many files, but it reads the descriptors of each process only once.
#[derive(Default)]
pub(super) struct Leases(Mutex<HashMap<u32, HashSet<u64>>>);

impl Leases {
    pub(super) fn is_held(&self, process: u32, ino: u64) -> bool {
        let mut by_process = self.0.lock();
        let leased = by_process.entry(process).or_insert_with(|| {
            let leases = describe_all(process).filter(|it| it.has_write_lease);
            leases.map(|it| it.ino).collect()
        });
        leased.contains(&ino)
    }
}
