//! What lies in the trash, and where it was.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::NAME_BYTES_MAX;
use heliofs_proto::v1::{self, FileKind, FsError, request::Body};
use heliofs_sdk::Result;
use meta_client::{ClientError, Session};
use meta_core::trash::NAMES;

/// Entries of a directory per question.
const ENTRIES: u32 = 4096;

/// Questions at once.
const AT_ONCE: usize = 32;

/// Directories above one that are followed; more is a loop that renames have made.
const DEPTH_MAX: usize = 4096;

/// One removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Removal {
    pub(super) hour: Bytes,
    pub(super) hour_ino: u64,
    /// As it lies there: `<parent>-<inode>-<name>`, cut to fit.
    pub(super) kept_name: Bytes,
    /// Removals of one hour in their order.
    pub(super) number: u64,
    pub(super) parent: u64,
    pub(super) name: Bytes,
    pub(super) ino: u64,
    pub(super) kind: FileKind,
    /// Nanoseconds since 1970, if a mount doesn't hold it back.
    pub(super) time: Option<i64>,
    /// When the file was created or last written, if that is known.
    pub(super) written: Option<i64>,
    /// A directory that was removed with all that was in it.
    pub(super) is_full: bool,
    /// Its last change was of its entries and not its removal, as after an interrupted restore.
    pub(super) was_refilled: bool,
    /// The file had other names, and only this one was removed: nothing of it lies here.
    pub(super) is_link: bool,
}

impl Removal {
    pub(super) fn is_directory(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Later removals are greater.
    pub(super) fn order(&self) -> (&Bytes, u64) {
        (&self.hour, self.number)
    }

    /// By which one removal is named.
    pub(super) fn id(&self) -> String {
        format!("{}/{}", text(&self.hour), text(&self.kept_name))
    }
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// All removals, in their order.
pub(super) async fn read(session: &Session) -> Result<Vec<Removal>> {
    // A removal that a mount has just acknowledged may not have reached the trash yet.
    let recall = v1::ReadDir {
        ino: Ino::ROOT.0,
        entries_max: 1,
        recalls_directories: true,
        ..Default::default()
    };
    session.read(Body::ReadDir(recall)).await?;
    let name = Bytes::from_static(meta_core::trash::NAME);
    let trash = match session.lookup(Ino::ROOT, name).await {
        Ok((attr, _)) => attr,
        Err(ClientError::Verdict(FsError::NotFound)) => return Ok(Vec::new()),
        Err(error) => return Err(error.into()),
    };
    let mut all = Vec::new();
    for hour in entries(session, trash.ino).await? {
        if hour.kind() != FileKind::Directory {
            continue;
        }
        let (mut removals, mut notes) = (Vec::new(), Vec::new());
        for mut entry in entries(session, hour.ino).await? {
            // A listing omits the attributes of a directory until its delegation is returned,
            // and only they tell whether it was removed with its contents.
            if entry.kind() == FileKind::Directory && entry.attr.is_none() {
                entry.attr = match session.get_attr(Ino(entry.ino)).await {
                    Ok((attr, _)) => Some(attr),
                    // The trash has been emptied meanwhile.
                    Err(ClientError::Verdict(FsError::Stale)) => continue,
                    Err(error) => return Err(error.into()),
                };
            }
            if let Some(removal) = kept(&hour, &entry) {
                removals.push(removal);
            } else if entry.kind() == FileKind::Symlink && entry.name.starts_with(NAMES) {
                let names = session.read_link(Ino(entry.ino)).await?;
                notes.push((entry, names));
            }
        }
        complete(&mut removals, &hour, &notes);
        all.append(&mut removals);
    }
    all.sort_by(|a, b| a.order().cmp(&b.order()));
    forget_needless_links(session, &mut all).await?;
    Ok(all)
}

/// A name alone brings nothing back once its file is gone, or has the name again.
async fn forget_needless_links(session: &Session, removals: &mut Vec<Removal>) -> Result<()> {
    type Link = (u64, Bytes, u64);
    let link = |it: &Removal| -> Link { (it.parent, it.name.clone(), it.ino) };
    let links: HashSet<Link> = removals.iter().filter(|it| it.is_link).map(link).collect();
    let needless = futures::stream::iter(links).map(|(parent, name, ino)| async move {
        let there = match session.lookup(Ino(parent), name.clone()).await {
            Ok((attr, _)) => Some(attr.ino),
            Err(ClientError::Verdict(_)) => None,
            Err(error) => return Err(error),
        };
        let is_needless = there == Some(ino)
            || match session.get_attr(Ino(ino)).await {
                Ok((attr, _)) => attr.nlink == 0,
                Err(ClientError::Verdict(_)) => true,
                Err(error) => return Err(error),
            };
        Ok(is_needless.then_some((parent, name, ino)))
    });
    // A name that was removed, put back and removed again was noted twice: the last time counts.
    let mut seen: HashSet<Link> = needless
        .buffer_unordered(AT_ONCE)
        .try_filter_map(|needless| async move { Ok(needless) })
        .try_collect()
        .await?;
    removals.reverse();
    removals.retain(|it| !it.is_link || seen.insert(link(it)));
    removals.reverse();
    Ok(())
}

async fn entries(session: &Session, ino: u64) -> Result<Vec<v1::DirEntry>> {
    let (mut all, mut seen): (Vec<v1::DirEntry>, HashSet<u64>) = Default::default();
    loop {
        let after = all.last().map_or(0, |entry| entry.cookie);
        let (page, _) = session.read_dir(Ino(ino), after, ENTRIES, true).await?;
        let end = page.end || page.entries.is_empty();
        all.extend(
            page.entries
                .into_iter()
                .filter(|entry| seen.insert(entry.cookie)),
        );
        if end {
            return Ok(all);
        }
    }
}

/// `None`: put there by somebody by hand, or no removal.
fn kept(hour: &v1::DirEntry, entry: &v1::DirEntry) -> Option<Removal> {
    let (parent, ino, name) = parse(&entry.name)?;
    let attr = entry.attr.as_ref();
    (ino == entry.ino).then(|| Removal {
        hour: hour.name.clone(),
        hour_ino: hour.ino,
        kept_name: entry.name.clone(),
        number: entry.cookie,
        parent,
        name,
        ino,
        kind: entry.kind(),
        time: attr.map(|attr| attr.ctime),
        written: attr.map(|attr| attr.mtime.max(attr.btime)),
        is_full: entry.kind() == FileKind::Directory && attr.is_none_or(|attr| attr.size > 0),
        was_refilled: attr.is_some_and(|attr| attr.mtime == attr.ctime),
        is_link: false,
    })
}

/// `<parent>-<inode>-<name>`
fn parse(kept_name: &Bytes) -> Option<(u64, u64, Bytes)> {
    let mut parts = kept_name.splitn(3, |byte| *byte == b'-');
    let mut number = || std::str::from_utf8(parts.next()?).ok()?.parse::<u64>().ok();
    let (parent, ino) = (number()?, number()?);
    let name = parts.next().filter(|name| !name.is_empty())?;
    Some((parent, ino, kept_name.slice_ref(name)))
}

/// Takes in what was noted beside an hour's removals: names that were cut, and names of files that lived on under others.
fn complete(removals: &mut Vec<Removal>, hour: &v1::DirEntry, notes: &[(v1::DirEntry, Bytes)]) {
    let kept = removals.iter().enumerate();
    let kept: HashMap<(u64, u64), usize> = kept.map(|(at, it)| ((it.parent, it.ino), at)).collect();
    for (noted, names) in notes {
        for whole in names.split(|byte| *byte == b'/') {
            let whole = names.slice_ref(whole);
            let Some((parent, ino, name)) = parse(&whole) else {
                continue;
            };
            if let Some(at) = kept.get(&(parent, ino)) {
                let kept = &mut removals[*at];
                let is_cut = kept.kept_name.len() == NAME_BYTES_MAX && name.starts_with(&kept.name);
                // The same name: two were removed at once, and each seemed to leave the other.
                if is_cut || kept.name == name {
                    kept.name = name;
                    continue;
                }
            }
            removals.push(Removal {
                hour: hour.name.clone(),
                hour_ino: hour.ino,
                kept_name: whole,
                number: noted.cookie,
                parent,
                name,
                ino,
                kind: FileKind::File,
                time: noted.attr.as_ref().map(|attr| attr.btime),
                written: None,
                is_full: false,
                was_refilled: false,
                is_link: true,
            });
        }
    }
}

/// The path that each removal had, from the volume's root; `None`: the directory that it was in is gone for good.
pub(super) async fn paths(session: &Session, removals: &[Removal]) -> Result<Vec<Option<String>>> {
    let directories = removals.iter().filter(|it| it.is_directory());
    let directories: HashMap<u64, &Removal> = directories.map(|it| (it.ino, it)).collect();
    let mut alive: Vec<u64> = removals.iter().map(|it| it.parent).collect();
    alive.sort_unstable();
    alive.dedup();
    alive.retain(|ino| !directories.contains_key(ino));
    let alive: HashMap<u64, Option<String>> = futures::stream::iter(alive)
        .map(|ino| async move {
            let path = session.path_of(Ino(ino)).await;
            path.map(|path| (ino, path))
        })
        .buffer_unordered(AT_ONCE)
        .try_collect()
        .await?;
    // What lies in a tree that was removed as a whole has a path in the trash now.
    let by_id: HashMap<String, &Removal> = directories.values().map(|it| (it.id(), *it)).collect();
    let trash = format!("/{}/", text(meta_core::trash::NAME));
    let origin = |removal: &Removal| {
        let (mut at, mut below) = (removal, format!("/{}", text(&removal.name)));
        for _ in 0..DEPTH_MAX {
            if let Some(directory) = directories.get(&at.parent) {
                at = directory;
            } else {
                let path = alive.get(&at.parent)?.as_ref()?;
                let Some(inside) = path.strip_prefix(&trash) else {
                    return Some(format!("{path}{below}"));
                };
                let mut parts = inside.splitn(3, '/');
                let (hour, kept) = (parts.next()?, parts.next()?);
                at = by_id.get(&format!("{hour}/{kept}"))?;
                if let Some(rest) = parts.next() {
                    below = format!("/{rest}{below}");
                }
            }
            below = format!("/{}{below}", text(&at.name));
        }
        None
    };
    Ok(removals.iter().map(origin).collect())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A file's removal, from directory 1.
    pub(in super::super) fn removal(hour: &str, number: u64, ino: u64, name: &str) -> Removal {
        Removal {
            hour: Bytes::copy_from_slice(hour.as_bytes()),
            hour_ino: 2,
            kept_name: Bytes::from(format!("1-{ino}-{name}")),
            number,
            parent: 1,
            name: Bytes::copy_from_slice(name.as_bytes()),
            ino,
            kind: FileKind::File,
            time: None,
            written: None,
            is_full: false,
            was_refilled: false,
            is_link: false,
        }
    }

    fn entry(name: &'static [u8], ino: u64) -> v1::DirEntry {
        v1::DirEntry {
            name: Bytes::from_static(name),
            ino,
            cookie: 3,
            ..v1::DirEntry::default()
        }
    }

    #[test]
    fn names_in_the_trash_say_where_things_were() {
        let hour = entry(b"2026-11-22-07", 2);
        let removal = kept(&hour, &entry(b"12-7-a-b-c", 7)).unwrap();
        assert_eq!((removal.parent, &removal.name[..]), (12, &b"a-b-c"[..]));
        for (name, ino) in [
            (&b"12-8-a"[..], 7),
            (b"12-7-", 7),
            (b"mine", 7),
            (b"x-7-a", 7),
        ] {
            assert_eq!(kept(&hour, &entry(name, ino)), None);
        }
    }

    #[test]
    fn what_was_noted_completes_names_and_adds_links() {
        let hour = entry(b"2026-11-22-07", 2);
        let cut: &'static [u8] = format!("12-7-{}", "n".repeat(250)).leak().as_bytes();
        let long = Bytes::from("n".repeat(255));
        let mut removals: Vec<_> = [entry(cut, 7), entry(b"12-9-a", 9)]
            .iter()
            .filter_map(|entry| kept(&hour, entry))
            .collect();
        let names = [&b"12-7-"[..], &long, b"/12-9-ab/nonsense"].concat();
        complete(
            &mut removals,
            &hour,
            &[(entry(b"names-1", 30), names.into())],
        );
        assert_eq!(removals.len(), 3);
        assert_eq!(removals[0].name, long);
        assert_eq!(
            (removals[1].is_link, &removals[1].name[..]),
            (false, &b"a"[..])
        );
        assert_eq!(
            (removals[2].is_link, &removals[2].name[..]),
            (true, &b"ab"[..])
        );
    }
}
