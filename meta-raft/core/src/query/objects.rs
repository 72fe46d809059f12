//! Files as objects: what a path names, and paths in the order of their bytes.
//!
//! Names of a directory lie in the order of their bytes. That is not the order of keys: a directory `a` stands for keys that begin with
//! `a/`, which come behind `a-1`. So a directory waits, on a stack, until the next name can't come before its keys.

use bytes::Bytes;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::limits::KEY_BYTES_MAX;
use heliofs_proto::v1::{self, AttrFlag, FileKind};

use super::{QueryError, directory, get, get_extents, named_inode, walk_below};
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::ops::{object, upload};
use crate::records::{InodeRecord, NameRecord, Record};
use crate::view::View;

/// Keys of one answer.
const KEYS_MAX: usize = 4096;

/// Entries that are looked at for one answer.
const ENTRIES_MAX: usize = 16_384;

/// Names read at once.
const NAMES: usize = 256;

/// Names read at once to learn whether a directory holds any object.
const NAMES_PROBED: usize = 8;

/// So many records of a scan cost as much as one that is looked up.
const SCANNED_PER_GET: usize = 4;

/// Records that one scan looks for; large attributes may lie between them.
const NEIGHBOURS_MAX: usize = 64;

/// Bytes of attributes in one answer.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// What a path names, from `ask.directory` on; `.` and `..` are names as any other walk has them.
///
/// Errors: as of a walk.
pub fn find(view: &impl View, volume: VolumeId, ask: &v1::Find) -> Result<v1::Found, QueryError> {
    let top = Ino(ask.directory);
    let walked = walk_below(view, volume, top, &ask.path)?;
    let mut found = v1::Found {
        attrs: walked.attrs,
        ..v1::Found::default()
    };
    let names = ask.path.split(|byte| *byte == b'/');
    let names = names.filter(|name| !name.is_empty()).count();
    let Some(last) = found.attrs.last().filter(|_| found.attrs.len() > names) else {
        return Ok(found);
    };
    let (ino, kind) = (Ino(last.ino), last.kind());
    let inode = named_inode(view, volume, ino)?;
    if inode.has(AttrFlag::Xattr) {
        let (from, to) = keys::number_range(volume, Tag::Xattr, ino.0);
        let mut bytes = 0;
        for (key, value) in view.scan(&from, &to, crate::limits::XATTRS_PER_INODE_MAX)? {
            let name = keys::name_of(&key);
            bytes += name.len() + value.len();
            if name == object::NAME && inode.is_directory() && value == upload::COMPLETED {
                // A directory has no ETag, so the field is free to tell that its upload has ended.
                found.etag = value;
            } else if name == object::NAME {
                found.etag = object::etag(&inode, &value);
            } else if name.starts_with(b"user.") && bytes <= XATTR_BYTES_MAX {
                found.xattrs.push(v1::Xattr { name, value });
            }
        }
    }
    if kind == FileKind::File && ask.extents_max > 0 {
        let extents = get_extents(view, volume, ino, 0, u64::MAX, ask.extents_max)?;
        found.extents = Some(extents);
    }
    Ok(found)
}

/// A page of keys, and the inodes that it depends on.
pub struct Listed {
    /// The page.
    pub page: v1::KeyPage,
    /// Directories that were looked into, and what was found there.
    pub looked_at: Vec<Ino>,
}

/// Keys in the order of their bytes. Errors: `STALE`, `NOT_DIRECTORY`.
pub fn list_keys(
    view: &impl View,
    volume: VolumeId,
    ask: &v1::ListKeys,
) -> Result<Listed, QueryError> {
    let top = Ino(ask.directory);
    let mut inode = directory(view, volume, top)?;
    let mut lister = Lister {
        view,
        volume,
        ask,
        max: (ask.keys_max as usize).min(KEYS_MAX),
        entries: 0,
        inos: Vec::new(),
        listed: Listed {
            page: v1::KeyPage::default(),
            looked_at: vec![top],
        },
    };
    let base = ask.prefix.iter().rposition(|byte| *byte == b'/');
    let (base, stem) = ask.prefix.split_at(base.map_or(0, |slash| slash + 1));
    let mut ino = top;
    for name in base.split_inclusive(|byte| *byte == b'/') {
        let name = &name[..name.len() - 1];
        let entry = match name {
            b"" | b"." | b".." => None,
            name if ino == top && name == &ask.except[..] => None,
            name => lister.entry(ino, name)?,
        };
        let Some(entry) = entry.filter(|entry| entry.kind == FileKind::Directory) else {
            return Ok(lister.listed);
        };
        ino = entry.ino;
        inode = named_inode(view, volume, ino)?;
        lister.listed.looked_at.push(ino);
    }
    // What is asked to come behind something before the prefix comes behind nothing.
    let is_there = !ask.after.is_empty() && ask.after >= ask.prefix;
    let after = is_there.then_some(&ask.after[..]);
    if after.is_some_and(|after| !after.starts_with(&ask.prefix)) || lister.max == 0 {
        return Ok(lister.listed);
    }
    let full = lister.directory((ino, &inode), base, stem, after)?;
    if full && let Some(last) = lister.listed.page.keys.last() {
        lister.listed.page.next = last.key.clone();
    }
    Ok(lister.describe()?)
}

/// One record of each of these inodes, which rise. Files of a directory were mostly made one after the other, and a scan finds theirs
/// sooner than a lookup of each.
fn records_of(
    view: &impl View,
    inos: &[Ino],
    key: impl Fn(Ino) -> Bytes,
) -> Result<Vec<(Bytes, Option<Bytes>)>, Corruption> {
    let mut records = Vec::with_capacity(inos.len());
    let runs = inos.chunk_by(|one, next| next.0 - one.0 <= SCANNED_PER_GET as u64);
    for run in runs.flat_map(|run| run.chunks(NEIGHBOURS_MAX)) {
        let scanned = match run {
            [first, _, _, .., last] => view.scan(
                &key(*first),
                &keys::after(&key(*last)),
                run.len() * SCANNED_PER_GET,
            )?,
            _ => Vec::new(),
        };
        let mut scanned = scanned.into_iter().peekable();
        for key in run.iter().map(|ino| key(*ino)) {
            while scanned.next_if(|(other, _)| *other < key).is_some() {}
            let value = match scanned.next_if(|(other, _)| *other == key) {
                Some((_, value)) => Some(value),
                None => view.get(&key)?,
            };
            records.push((key, value));
        }
    }
    Ok(records)
}

struct Lister<'a, V> {
    view: &'a V,
    volume: VolumeId,
    ask: &'a v1::ListKeys,
    max: usize,
    entries: usize,
    /// Of each key, with its place in the page.
    inos: Vec<(Ino, usize)>,
    listed: Listed,
}

impl<V: View> Lister<'_, V> {
    fn entry(&self, parent: Ino, name: &[u8]) -> Result<Option<NameRecord>, Corruption> {
        get(self.view, &keys::name(self.volume, parent, name))
    }

    /// Adds a key. `true`: the page is full, and this one was left for the next.
    fn add(&mut self, key: Vec<u8>, ino: Ino) -> bool {
        let keys = &mut self.listed.page.keys;
        if keys.len() >= self.max {
            return true;
        }
        self.inos.push((ino, keys.len()));
        keys.push(v1::Key {
            key: key.into(),
            ..v1::Key::default()
        });
        false
    }

    /// Gives the keys their attributes and ETags.
    fn describe(mut self) -> Result<Listed, Corruption> {
        let (view, volume, page) = (self.view, self.volume, &mut self.listed.page.keys);
        self.inos.sort_unstable();
        let inos: Vec<Ino> = self.inos.iter().map(|(ino, _)| *ino).collect();
        let inodes = records_of(view, &inos, |ino| keys::inode(volume, ino))?;
        let (mut noted, mut places) = (Vec::new(), Vec::new());
        for ((ino, place), (key, value)) in self.inos.into_iter().zip(inodes) {
            let missing =
                || Corruption::Contradiction(format!("inode {ino} has a name but no record"));
            let inode = InodeRecord::decode(&key, &value.ok_or_else(missing)?)?;
            page[place].attr = Some(inode.attr(ino));
            if !inode.is_directory() && inode.has(AttrFlag::Xattr) {
                noted.push(ino);
                places.push((place, inode));
            }
        }
        let notes = records_of(view, &noted, |ino| keys::xattr(volume, ino, object::NAME))?;
        for ((place, inode), (_, note)) in places.into_iter().zip(notes) {
            page[place].etag = object::etag(&inode, &note.unwrap_or_default());
        }
        Ok(self.listed)
    }

    /// Lists what is in the directory whose keys begin with `path`: names that begin with `stem`, keys behind `after`. `true`: the page is
    /// full.
    fn directory(
        &mut self,
        (ino, inode): (Ino, &InodeRecord),
        path: &[u8],
        stem: &[u8],
        after: Option<&[u8]>,
    ) -> Result<bool, Corruption> {
        if !path.is_empty()
            && stem.is_empty()
            && after.is_none_or(|after| after < path)
            && self.stands_for_itself(ino, inode)?
            && self.add(path.to_vec(), ino)
        {
            return Ok(true);
        }
        if inode.nlink == 0 {
            return Ok(false);
        }
        let mut waiting: Vec<(Bytes, Ino)> = Vec::new();
        let rest = after.and_then(|after| after.strip_prefix(path));
        let rest = rest.filter(|rest| !rest.is_empty());
        let first = rest.and_then(|rest| rest.split(|byte| *byte == b'/').next());
        let mut from = keys::name(self.volume, ino, stem);
        if let Some(first) = first {
            // Directories of shorter names whose keys come behind: `a/` behind `a-1`.
            let shorter = (1..first.len()).filter(|end| first[*end] < b'/');
            for name in shorter.map(|end| &first[..end]) {
                if let Some(entry) = self.entry(ino, name)?
                    && entry.kind == FileKind::Directory
                    && name.starts_with(stem)
                    && !self.is_left_out(path, name)
                {
                    waiting.push((Bytes::copy_from_slice(name), entry.ino));
                }
            }
            if let Some(entry) = self.entry(ino, first)?
                && entry.kind == FileKind::Directory
                && !self.is_left_out(path, first)
            {
                waiting.push((Bytes::copy_from_slice(first), entry.ino));
            }
            // Behind a key of that directory there is no `a-1` any more.
            from = match rest.is_some_and(|rest| rest.len() > first.len()) {
                true => keys::name(self.volume, ino, &[first, b"/"].concat()),
                false => keys::after(&keys::name(self.volume, ino, first)),
            };
        }
        let (_, to) = keys::number_range(self.volume, Tag::Name, ino.0);
        loop {
            let names = self.view.scan(&from, &to, NAMES)?;
            for (key, value) in &names {
                let name = keys::name_of(key);
                if !name.starts_with(stem) {
                    return self.enter_waiting(&mut waiting, path, None, after);
                }
                if self.enter_waiting(&mut waiting, path, Some(&name), after)? {
                    return Ok(true);
                }
                self.entries += 1;
                if self.entries > ENTRIES_MAX && !self.listed.page.keys.is_empty() {
                    return Ok(true);
                }
                let whole = [path, &name].concat();
                if whole.len() > KEY_BYTES_MAX || self.is_left_out(path, &name) {
                    continue;
                }
                let entry = NameRecord::decode(key, value)?;
                match entry.kind {
                    FileKind::Directory => waiting.push((name, entry.ino)),
                    FileKind::File | FileKind::Symlink => {
                        self.listed.looked_at.push(entry.ino);
                        if self.add(whole, entry.ino) {
                            return Ok(true);
                        }
                    }
                    _ => {}
                }
            }
            match names.last() {
                Some((last, _)) if names.len() == NAMES => from = keys::after(last),
                _ => return self.enter_waiting(&mut waiting, path, None, after),
            }
        }
    }

    fn is_left_out(&self, path: &[u8], name: &[u8]) -> bool {
        path.is_empty() && !self.ask.except.is_empty() && name == &self.ask.except[..]
    }

    /// Lists the directories that wait for their turn, the latest first, as far as the `next` name does not come before their keys.
    fn enter_waiting(
        &mut self,
        waiting: &mut Vec<(Bytes, Ino)>,
        path: &[u8],
        next: Option<&[u8]>,
        after: Option<&[u8]>,
    ) -> Result<bool, Corruption> {
        while let Some((name, ino)) = waiting.last() {
            let comes_before = next
                .and_then(|next| next.strip_prefix(&name[..]))
                .and_then(|rest| rest.first())
                .is_some_and(|byte| *byte < b'/');
            if comes_before {
                return Ok(false);
            }
            let (path, ino) = ([path, name, b"/"].concat(), *ino);
            waiting.pop();
            let after = after.filter(|after| *after >= &path[..]);
            let full = if self.ask.grouped {
                after.is_none() && self.shows_a_key(ino)? && self.add(path, ino)
            } else if path.len() > KEY_BYTES_MAX {
                false
            } else {
                let inode = named_inode(self.view, self.volume, ino)?;
                self.listed.looked_at.push(ino);
                self.directory((ino, &inode), &path, b"", after)?
            };
            if full {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a listing without groups would show a key of this directory. It says yes once it has
    /// looked at too many entries.
    fn shows_a_key(&mut self, top: Ino) -> Result<bool, Corruption> {
        let (mut pending, entries_max) = (vec![top], self.entries + ENTRIES_MAX);
        while let Some(ino) = pending.pop() {
            let record = self
                .view
                .get(&keys::xattr(self.volume, ino, object::NAME))?;
            let Some(record) = record.filter(|it| object::is_implicit(it)) else {
                return Ok(true);
            };
            let inode = named_inode(self.view, self.volume, ino)?;
            self.listed.looked_at.push(ino);
            if inode.size == 0 && record == object::KEPT {
                continue;
            }
            // Without subdirectories, it is empty or has files.
            if inode.nlink <= 2 {
                return Ok(true);
            }
            let (mut from, to) = keys::number_range(self.volume, Tag::Name, ino.0);
            loop {
                let names = self.view.scan(&from, &to, NAMES_PROBED)?;
                self.entries += names.len();
                for (key, value) in &names {
                    let entry = NameRecord::decode(key, value)?;
                    if entry.kind != FileKind::Directory || self.entries > entries_max {
                        return Ok(true);
                    }
                    pending.push(entry.ino);
                }
                match names.last() {
                    Some((last, _)) if names.len() == NAMES_PROBED => from = keys::after(last),
                    _ => break,
                }
            }
        }
        Ok(false)
    }

    /// Whether a directory is an object of its own: it was put, or there is nothing else that shows it.
    fn stands_for_itself(&self, ino: Ino, inode: &InodeRecord) -> Result<bool, Corruption> {
        if !inode.has(AttrFlag::Xattr) {
            return Ok(inode.size == 0);
        }
        let record = self
            .view
            .get(&keys::xattr(self.volume, ino, object::NAME))?;
        Ok(match record.as_deref() {
            Some(object::PUT | object::ADOPTED) => true,
            Some(object::KEPT) => false,
            _ => inode.size == 0,
        })
    }
}
