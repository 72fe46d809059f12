//! Records that refer to each other: entries and inodes, names and cookies, extents and segments.
//!
//! Both sides of each pair state the same facts if the volume is sound. A fact must contain
//! everything that the rules of its pair compare, because they run only where the facts differ.

use std::collections::BTreeMap;

use heliofs_proto::ids::{Ino, SegmentId, VolumeId};
use heliofs_proto::v1::FileKind;
use xxhash_rust::xxh3::xxh3_64;

use super::tally::{Suspects, Tally, fact};
use super::{Found, each_of, get, number};
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::records::{
    CookieRecord, ExtentData, ExtentRecord, InodeRecord, NameRecord, Record, SegmentRecord,
};
use crate::view::View;

/// An inode and its name are two facts and take about 100 bytes, so a round takes about 200 MB.
const FACTS_PER_ROUND: u64 = 4_000_000;

#[derive(Default)]
pub(super) struct References {
    links: Tally,
    cookies: Tally,
    segments: Tally,
}

pub(super) fn show_entry(parent: Ino, name: &[u8]) -> String {
    format!("entry {parent}/{:?}", String::from_utf8_lossy(name))
}

fn link_fact(ino: Ino, kind: FileKind, parent: Ino, enclosure: Ino) -> u128 {
    // Only a directory knows for certain where its name is.
    let parent = if kind == FileKind::Directory {
        parent.0
    } else {
        0
    };
    fact([ino.0, kind as u64, parent, enclosure.0])
}

fn cookie_id(parent: Ino, cookie: u64) -> u64 {
    parent.0.rotate_left(32) ^ cookie
}

fn cookie_fact(parent: Ino, cookie: u64, name: &[u8], ino: Ino, kind: FileKind) -> u128 {
    fact([parent.0, cookie, xxh3_64(name), ino.0, kind as u64])
}

impl References {
    pub(super) fn inode(&mut self, ino: Ino, inode: &InodeRecord) {
        let names = if inode.is_directory() {
            u64::from(inode.nlink > 0 && ino != Ino::ROOT)
        } else {
            u64::from(inode.nlink)
        };
        let link = link_fact(ino, inode.kind, inode.parent, inode.named_within(ino));
        self.links.add(ino.0, link, names);
        if ino == Ino::ROOT && inode.parent != Ino::ROOT {
            self.links.suspect(ino.0);
        }
    }

    /// `enclosure` is that of `parent`.
    pub(super) fn name(&mut self, parent: Ino, enclosure: Ino, name: &[u8], entry: &NameRecord) {
        let link = link_fact(entry.ino, entry.kind, parent, enclosure);
        self.links.subtract(entry.ino.0, link, 1);
        let twin = cookie_fact(parent, entry.cookie, name, entry.ino, entry.kind);
        self.cookies.add(cookie_id(parent, entry.cookie), twin, 1);
    }

    pub(super) fn cookie(&mut self, parent: Ino, cookie: u64, entry: &CookieRecord) {
        let twin = cookie_fact(parent, cookie, &entry.name, entry.ino, entry.kind);
        self.cookies.subtract(cookie_id(parent, cookie), twin, 1);
    }

    pub(super) fn extent(&mut self, segment: SegmentId, length: u64) {
        self.segments.add(segment.0, fact([segment.0]), length);
        if length == 0 {
            self.segments.suspect(segment.0);
        }
    }

    pub(super) fn segment(&mut self, id: SegmentId, live_bytes: u64) {
        self.segments.subtract(id.0, fact([id.0]), live_bytes);
        if live_bytes == 0 {
            self.segments.suspect(id.0);
        }
    }

    /// Names the contradictions. It reads nothing if there are none.
    pub(super) fn explain(
        &self,
        view: &impl View,
        volume: VolumeId,
        found: &mut Found,
    ) -> Result<(), Corruption> {
        for suspects in self.links.rounds(FACTS_PER_ROUND) {
            if !found.is_full() {
                check_links(view, volume, &suspects, found)?;
            }
        }
        // These rules keep nothing in memory.
        for suspects in self.cookies.rounds(u64::MAX) {
            if !found.is_full() {
                check_cookies(view, volume, &suspects, found)?;
            }
        }
        for suspects in self.segments.rounds(FACTS_PER_ROUND) {
            if !found.is_full() {
                check_live_bytes(view, volume, &suspects, found)?;
            }
        }
        Ok(())
    }
}

/// What an inode says about its names, and what the entries say.
struct Links {
    kind: FileKind,
    nlink: u32,
    parent: Ino,
    within: Ino,
    names: u32,
    named_in: Option<Ino>,
}

impl Links {
    fn check(&self, ino: Ino, found: &mut Found) {
        let (nlink, parent) = (self.nlink, self.parent);
        let (names, at) = (self.names, self.named_in);
        if self.kind != FileKind::Directory {
            found.expect(nlink == names, || {
                format!("inode {ino} has {nlink} links and {names} names")
            });
        } else if nlink == 0 {
            found.expect(names == 0, || format!("removed directory {ino} has a name"));
        } else if ino == Ino::ROOT {
            found.expect(names == 0 && parent == Ino::ROOT, || {
                "the root has a name or a parent".to_owned()
            });
        } else {
            found.expect(names == 1 && at == Some(parent), || {
                format!("directory {ino} has {names} names, in {at:?}, not {parent}")
            });
        }
    }
}

fn check_links(
    view: &impl View,
    volume: VolumeId,
    suspects: &Suspects,
    found: &mut Found,
) -> Result<(), Corruption> {
    let mut inodes: BTreeMap<Ino, Links> = BTreeMap::new();
    each_of(view, volume, Tag::Inode, |key, value| {
        let ino = Ino(number(key, 0)?);
        if suspects.has(ino.0) {
            let inode = InodeRecord::decode(key, value)?;
            let links = Links {
                kind: inode.kind,
                nlink: inode.nlink,
                parent: inode.parent,
                within: inode.named_within(ino),
                names: 0,
                named_in: None,
            };
            inodes.insert(ino, links);
        }
        Ok(())
    })?;
    let mut dir_ino = None;
    let mut dir: Option<InodeRecord> = None;
    each_of(view, volume, Tag::Name, |key, value| {
        let NameRecord { ino, kind, .. } = NameRecord::decode(key, value)?;
        if !suspects.has(ino.0) {
            return Ok(());
        }
        let parent = Ino(number(key, 0)?);
        let at = || show_entry(parent, &keys::name_of(key));
        found.expect(inodes.get(&ino).is_some_and(|it| it.kind == kind), || {
            format!(
                "{} refers to {ino}, which does not exist or has a different file type",
                at()
            )
        });
        let Some(child) = inodes.get_mut(&ino) else {
            return Ok(());
        };
        child.names += 1;
        child.named_in = Some(parent);
        if dir_ino.replace(parent) != Some(parent) {
            dir = get(view, &keys::inode(volume, parent))?;
        }
        let stays = dir.as_ref().is_none_or(|dir| dir.enclosure == child.within);
        found.expect(stays, || {
            format!("{} crosses the boundary of an enclosure", at())
        });
        Ok(())
    })?;
    for (ino, links) in inodes {
        links.check(ino, found);
    }
    Ok(())
}

fn check_cookies(
    view: &impl View,
    volume: VolumeId,
    suspects: &Suspects,
    found: &mut Found,
) -> Result<(), Corruption> {
    each_of(view, volume, Tag::Name, |key, value| {
        let (parent, entry) = (Ino(number(key, 0)?), NameRecord::decode(key, value)?);
        if suspects.has(cookie_id(parent, entry.cookie)) {
            let name = keys::name_of(key);
            let twin: Option<CookieRecord> =
                get(view, &keys::cookie(volume, parent, entry.cookie))?;
            let agrees = twin.is_some_and(|twin| {
                twin.name == name && twin.ino == entry.ino && twin.kind == entry.kind
            });
            found.expect(agrees, || {
                format!(
                    "{} and its cookie {} disagree",
                    show_entry(parent, &name),
                    entry.cookie
                )
            });
        }
        Ok(())
    })?;
    each_of(view, volume, Tag::Cookie, |key, value| {
        let (parent, cookie) = (Ino(number(key, 0)?), number(key, 1)?);
        if suspects.has(cookie_id(parent, cookie)) {
            let entry = CookieRecord::decode(key, value)?;
            let twin: Option<NameRecord> = get(view, &keys::name(volume, parent, &entry.name))?;
            found.expect(twin.is_some_and(|twin| twin.cookie == cookie), || {
                format!("cookie {parent}/{cookie} has no matching name entry")
            });
        }
        Ok(())
    })
}

fn check_live_bytes(
    view: &impl View,
    volume: VolumeId,
    suspects: &Suspects,
    found: &mut Found,
) -> Result<(), Corruption> {
    let mut live: BTreeMap<SegmentId, u64> = BTreeMap::new();
    each_of(view, volume, Tag::Extent, |key, value| {
        let extent = ExtentRecord::decode(key, value)?;
        if let ExtentData::Segment { segment, .. } = extent.data
            && suspects.has(segment.0)
        {
            let sum = live.entry(segment).or_default();
            *sum = sum.saturating_add(extent.length);
        }
        Ok(())
    })?;
    each_of(view, volume, Tag::Segment, |key, value| {
        let id = SegmentId(number(key, 0)?);
        if suspects.has(id.0) {
            let bytes = SegmentRecord::decode(key, value)?.live_bytes;
            let sum = live.remove(&id).unwrap_or(0);
            found.expect(bytes == sum && sum > 0, || {
                format!("segment {id} has {bytes} live bytes, but extents refer to {sum}")
            });
        }
        Ok(())
    })?;
    for id in live.keys() {
        found.expect(false, || {
            format!("extents refer to segment {id}, which has no record")
        });
    }
    Ok(())
}
