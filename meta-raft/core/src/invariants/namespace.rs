//! Entries, links, directories: every inode is reachable as often as it says, or waits to be removed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;

use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::FileKind;

use super::references::show_entry;
use super::{Found, Records, References, decode, each_in, get, number};
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::ops::dir::{COOKIE_FIRST, check_name};
use crate::records::{CookieRecord, InodeRecord, NameRecord};
use crate::view::View;

/// The most directories whose reachability is remembered, which take about 40 MB.
const ANCESTORS_MAX: usize = 2_000_000;

/// What the entries of a directory add up to.
#[derive(Default)]
struct Seen {
    subdirectories: u32,
    name_bytes: u64,
}

/// Checks the inodes of the window, and the entries of its directories.
pub(super) fn check(
    view: &impl View,
    volume: VolumeId,
    records: &Records,
    references: &mut References,
    ancestors: &mut Ancestors,
    found: &mut Found,
) -> Result<(), Corruption> {
    let window = records.window;
    let mut seen: BTreeMap<Ino, Seen> = BTreeMap::new();
    each_in(view, window.keys(volume, Tag::Name), |key, value| {
        let (parent, name) = (Ino(number(key, 0)?), keys::name_of(key));
        let entry: NameRecord = decode(key, value)?;
        let at = || show_entry(parent, &name);
        let is_directory = entry.kind == FileKind::Directory;
        found.expect(check_name(&name).is_ok(), || {
            format!("{} has no valid name", at())
        });
        let dir = records.inodes.get(&parent);
        found.expect(dir.is_some_and(|dir| dir.is_directory()), || {
            format!("{} has a parent that is not a directory", at())
        });
        found.expect(
            dir.is_some_and(|dir| (COOKIE_FIRST..dir.next_cookie).contains(&entry.cookie)),
            || format!("{} has a cookie that was never allocated", at()),
        );
        references.name(
            parent,
            dir.map_or(Ino(0), |dir| dir.enclosure),
            &name,
            &entry,
        );
        let dir = seen.entry(parent).or_default();
        dir.name_bytes += name.len() as u64;
        dir.subdirectories += u32::from(is_directory);
        Ok(())
    })?;
    each_in(view, window.keys(volume, Tag::Cookie), |key, value| {
        let entry: CookieRecord = decode(key, value)?;
        references.cookie(Ino(number(key, 0)?), number(key, 1)?, &entry);
        Ok(())
    })?;
    let none = Seen::default();
    let dismantled: BTreeSet<Ino> = records.dismantled.range(window.inos()).copied().collect();
    for (ino, inode) in &records.inodes {
        references.inode(*ino, inode);
        let seen = seen.get(ino).unwrap_or(&none);
        let waits = (records.orphans.contains_key(ino), dismantled.contains(ino));
        found.expect((inode.nlink == 0) == (waits.0 || waits.1), || {
            format!(
                "inode {ino} has {} links, orphan and dismantled: {waits:?}",
                inode.nlink
            )
        });
        found.expect(waits != (true, true), || {
            format!("inode {ino} is an orphan while it is still queued to be emptied")
        });
        if !inode.is_directory() {
            continue;
        }
        found.expect(inode.size == seen.name_bytes, || {
            let names = seen.name_bytes;
            format!(
                "directory {ino} has size {} and {names} bytes of names",
                inode.size
            )
        });
        if inode.nlink == 0 {
            found.expect(!waits.0 || inode.size == 0, || {
                format!("orphaned directory {ino} is not empty")
            });
            continue;
        }
        found.expect(inode.nlink == 2 + seen.subdirectories, || {
            let subdirectories = seen.subdirectories;
            format!(
                "directory {ino} has {} links, {subdirectories} subdirectories",
                inode.nlink
            )
        });
        if *ino != Ino::ROOT {
            let top = ancestors.reach_the_top(view, volume, inode.parent)?;
            found.expect(top, || {
                format!("directory {ino} is unreachable from the root")
            });
        }
    }
    found.expect(
        !window.inos().contains(&Ino::ROOT) || records.inodes.contains_key(&Ino::ROOT),
        || "there is no root".to_owned(),
    );
    for ino in records.orphans.keys().chain(&dismantled) {
        found.expect(records.inodes.contains_key(ino), || {
            format!("{ino} is queued for removal but does not exist")
        });
    }
    for ino in &dismantled {
        let dir = records.inodes.get(ino);
        found.expect(
            dir.is_some_and(|dir| dir.is_directory() && dir.size > 0),
            || format!("{ino} is queued to be emptied but is not a directory with entries"),
        );
    }
    Ok(())
}

/// Remembers which directories are reachable, so that a deep tree or a cycle is walked only once.
#[derive(Default)]
pub(super) struct Ancestors(BTreeMap<Ino, bool>);

impl Ancestors {
    /// Whether `ino` and its parents lead to the root or to the top of a tree that is being removed.
    fn reach_the_top(
        &mut self,
        view: &impl View,
        volume: VolumeId,
        mut ino: Ino,
    ) -> Result<bool, Corruption> {
        let mut path = BTreeSet::new();
        let reaches = loop {
            if let Some(known) = self.0.get(&ino) {
                break *known;
            }
            if !path.insert(ino) {
                break false;
            }
            let inode: Option<InodeRecord> = get(view, &keys::inode(volume, ino))?;
            match inode {
                None => break false,
                Some(inode) if ino == Ino::ROOT || inode.nlink == 0 => break true,
                Some(inode) => ino = inode.parent,
            }
        };
        if !path.is_empty() && self.0.len() >= ANCESTORS_MAX {
            self.0.clear();
        }
        self.0.extend(path.into_iter().map(|ino| (ino, reaches)));
        Ok(reaches)
    }
}
