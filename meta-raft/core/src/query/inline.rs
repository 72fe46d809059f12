//! Finds the inline data that waits to be moved to segments.

use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::inline::FILES_PER_QUERY;
use heliofs_proto::limits::INLINE_BYTES_MAX;
use heliofs_proto::v1::{self, FileKind};

use super::{PAGE_MAX, get, head, key_number, named_inode};
use crate::change::Corruption;
use crate::keys;
use crate::ops::erase::Erased;
use crate::ops::extents::live_extents;
use crate::records::{ChargeRecord, ExtentRecord, InodeRecord};
use crate::view::View;

/// A page ends once it has this much data, so that it does not delay a session's other responses.
const PAGE_BYTES: usize = 1 << 20;

/// The files that have inline data to move, among the given ones or in a page of the index.
pub fn list_inline(
    view: &impl View,
    volume: VolumeId,
    ask: &v1::ListInline,
) -> Result<v1::InlineFiles, Corruption> {
    let mut page = v1::InlineFiles {
        epoch: head(view, volume)?.map_or(0, |head| head.position.epoch.0),
        ..v1::InlineFiles::default()
    };
    let mut inos = ask.inos.clone();
    if inos.is_empty() {
        let (_, to) = keys::inline_range(volume);
        page.next_ino = ask.from_ino;
        while inos.len() < FILES_PER_QUERY {
            let from = keys::inline_file(volume, Ino(page.next_ino));
            let Some((key, _)) = view.scan(&from, &to, 1)?.pop() else {
                page.next_ino = 0;
                break;
            };
            let ino = key_number(&key, 1)?;
            inos.push(ino);
            page.next_ino = ino + 1;
        }
    }
    for ino in inos.into_iter().map(Ino) {
        let Some(inode) = file(view, volume, ino)? else {
            continue;
        };
        let charge: Option<ChargeRecord> = get(view, &keys::inline_file(volume, ino))?;
        let first = uncharged(view, volume, ino, &inode)?;
        let bytes = charge.unwrap_or_default().0 + first.iter().map(|it| it.length).sum::<u64>();
        if bytes > 0 {
            page.files.push(v1::InlineFile {
                ino: ino.0,
                parent: inode.parent.0,
                bytes,
                unlinked: inode.nlink == 0,
            });
        }
    }
    Ok(page)
}

/// A page of the live inline data that these files have to move. Missing files are skipped.
pub fn read_inline(
    view: &impl View,
    volume: VolumeId,
    ask: &v1::ReadInline,
) -> Result<v1::PlacedExtents, Corruption> {
    let mut page = Page::default();
    for (index, ino) in ask.inos.iter().copied().map(Ino).enumerate() {
        let Some(inode) = file(view, volume, ino)? else {
            continue;
        };
        let offset = if index == 0 { ask.offset } else { 0 };
        (page.found.next_ino, page.found.next_offset) = (ino.0, offset);
        if page.is_full() {
            return Ok(page.found);
        }
        if offset == 0 {
            for extent in uncharged(view, volume, ino, &inode)? {
                page.examined += 1;
                page.push(ino, extent);
            }
        }
        let (_, to) = keys::prefix_range(&keys::inline_file(volume, ino));
        if !page.fill(view, volume, &keys::inline_extent(volume, ino, offset), &to)? {
            return Ok(page.found);
        }
    }
    page.found.end = true;
    Ok(page.found)
}

/// A page of live inline appends with their bytes, ordered by inode and offset.
///
/// Clients of 0.2.0 send this. They give up at an encrypted extent, so it leaves those out.
pub fn find_inline(
    view: &impl View,
    volume: VolumeId,
    ask: &v1::FindInline,
) -> Result<v1::PlacedExtents, Corruption> {
    let from = keys::inline_extent(volume, Ino(ask.ino), ask.offset);
    let (_, to) = match ask.all_files {
        true => keys::inline_range(volume),
        false => keys::prefix_range(&keys::inline_file(volume, Ino(ask.ino))),
    };
    let mut page = Page::default();
    page.found.end = page.fill(view, volume, &from, &to)?;
    let is_plain = |it: &v1::PlacedExtent| it.extent.as_ref().is_some_and(|it| it.segment == 0);
    page.found.extents.retain(is_plain);
    Ok(page.found)
}

fn file(view: &impl View, volume: VolumeId, ino: Ino) -> Result<Option<InodeRecord>, Corruption> {
    let inode: Option<InodeRecord> = get(view, &keys::inode(volume, ino))?;
    Ok(inode.filter(|inode| inode.kind == FileKind::File))
}

/// The inline extents in the first 4 KiB of a larger file, which the index does not list.
fn uncharged(
    view: &impl View,
    volume: VolumeId,
    ino: Ino,
    inode: &InodeRecord,
) -> Result<Vec<v1::Extent>, Corruption> {
    let length = INLINE_BYTES_MAX as u64;
    if inode.size <= length {
        return Ok(Vec::new());
    }
    let live = live_extents(view, volume, ino, inode, 0, length, INLINE_BYTES_MAX)?;
    let extents = live.extents.into_iter().map(|(at, it)| it.extent(at));
    Ok(extents
        .filter(|it| it.is_inline() && it.inline_charge() == 0)
        .collect())
}

/// A response that is being filled.
#[derive(Default)]
struct Page {
    found: v1::PlacedExtents,
    bytes: usize,
    examined: usize,
}

impl Page {
    fn is_full(&self) -> bool {
        self.bytes >= PAGE_BYTES || self.examined >= PAGE_MAX
    }

    fn push(&mut self, ino: Ino, extent: v1::Extent) {
        self.bytes += extent.inline_bytes.len();
        self.found.extents.push(v1::PlacedExtent {
            ino: ino.0,
            extent: Some(extent),
        });
    }

    /// Adds the extents of a range of the index, and returns whether it has reached the end. It
    /// takes at least one entry, so that the next page starts further on.
    fn fill(
        &mut self,
        view: &impl View,
        volume: VolumeId,
        from: &[u8],
        to: &[u8],
    ) -> Result<bool, Corruption> {
        let entries = view.scan(from, to, PAGE_MAX)?;
        let mut erased = (None, Erased::default());
        for (index, (key, _)) in entries.iter().enumerate() {
            if index > 0 && self.is_full() {
                return Ok(false);
            }
            // The sums have no offset.
            let Some(offset) = keys::number(key, 2) else {
                continue;
            };
            let ino = Ino(key_number(key, 1)?);
            self.examined += 1;
            (self.found.next_ino, self.found.next_offset) = (ino.0, offset + 1);
            if erased.0 != Some(ino) {
                let inode = named_inode(view, volume, ino)?;
                erased = (Some(ino), Erased::load(view, volume, ino, &inode)?);
            }
            let extent: Option<ExtentRecord> = get(view, &keys::extent(volume, ino, offset))?;
            let extent = extent.ok_or_else(|| {
                Corruption::Contradiction(format!(
                    "volume {volume}: the inline append {ino}/{offset} has no extent"
                ))
            })?;
            // A dead extent can overlap a live one, whose bytes its copy would then replace.
            if !erased.1.kills(offset, &extent) {
                self.push(ino, extent.extent(offset));
            }
        }
        Ok(entries.len() < PAGE_MAX)
    }
}
