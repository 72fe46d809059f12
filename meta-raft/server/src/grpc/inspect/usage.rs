//! Sums up a directory and each of its entries in one pass.

use std::cmp::Reverse;
use std::collections::{HashSet, VecDeque};

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{Attr, DirectoryUsage, EntryUsage, FileKind, SummaryReply};
use meta_core::Corruption;
use meta_core::query::Child;

use super::PAGE;

/// How many of the largest entries are reported.
const ENTRIES_MAX: usize = 50;

/// Counts as `Request.summary` does. `children` returns the next page of a directory.
///
/// The walk is breadth first, so that one huge entry does not hide the others if it is cut short.
pub(super) fn measure(
    top: &Attr,
    mut children: impl FnMut(Ino, u64) -> Result<Vec<Child>, Corruption>,
) -> Result<DirectoryUsage, Corruption> {
    let mut total = SummaryReply::default();
    add(&mut total, true, top.size, top.allocated);
    let (mut entries, mut linked) = (Vec::<EntryUsage>::new(), HashSet::new());
    // Each directory with the entry that it counts for, and the cookie to continue after.
    let mut open: VecDeque<(Option<usize>, Ino, u64)> = VecDeque::from([(None, Ino(top.ino), 0)]);
    while let Some((entry, directory, after)) = open.pop_front() {
        let page = children(directory, after)?;
        if let Some(last) = page.last().filter(|_| page.len() == PAGE) {
            open.push_back((entry, directory, last.cookie));
        }
        for child in page {
            let is_directory = child.kind == FileKind::Directory;
            let entry = entry.unwrap_or_else(|| {
                entries.push(EntryUsage {
                    name: child.name.clone(),
                    directory: is_directory,
                    total: None,
                });
                entries.len() - 1
            });
            if is_directory {
                open.push_back((Some(entry), child.ino, 0));
            } else if child.nlink > 1 && !linked.insert(child.ino) {
                continue;
            }
            for sum in [&mut total, entries[entry].total.get_or_insert_default()] {
                add(sum, is_directory, child.size, child.allocated);
            }
        }
    }
    let entry_count = entries.len() as u64;
    entries.sort_by_key(|it| Reverse(it.total.map_or(0, |sum| sum.size_bytes)));
    entries.truncate(ENTRIES_MAX);
    Ok(DirectoryUsage {
        total: Some(total),
        entries,
        entry_count,
    })
}

fn add(sum: &mut SummaryReply, is_directory: bool, size: u64, allocated: u64) {
    if is_directory {
        sum.directories += 1;
    } else {
        sum.files += 1;
        sum.file_bytes = sum.file_bytes.saturating_add(size);
    }
    sum.size_bytes = sum.size_bytes.saturating_add(size);
    sum.allocated_bytes = sum.allocated_bytes.saturating_add(allocated);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn child(cookie: u64, ino: u64, kind: FileKind, nlink: u32, size: u64) -> Child {
        Child {
            cookie,
            name: ino.to_string().into(),
            ino: Ino(ino),
            kind,
            nlink,
            size,
            allocated: size,
        }
    }

    #[test]
    fn entries_are_summed_across_pages_and_hard_links_count_once() {
        let list = |directory: Ino| match directory.0 {
            1 => vec![
                child(1, 2, FileKind::Directory, 2, 0),
                child(2, 3, FileKind::File, 2, 7),
            ],
            _ => (1..=600)
                .map(|it| child(it, 100 + it, FileKind::File, 1, 10))
                .chain([child(601, 3, FileKind::File, 2, 7)])
                .collect(),
        };
        let top = Attr {
            ino: 1,
            ..Attr::default()
        };
        let usage = measure(&top, |directory, after| {
            let rest = list(directory).into_iter().filter(|it| it.cookie > after);
            Ok(rest.take(PAGE).collect())
        });
        let usage = usage.unwrap();
        let total = usage.total.unwrap();
        assert_eq!(
            (total.files, total.directories, total.size_bytes),
            (601, 2, 6007)
        );
        let sizes = usage.entries.iter().map(|it| it.total.unwrap().size_bytes);
        assert_eq!(sizes.collect::<Vec<_>>(), [6000, 7]);
    }
}
