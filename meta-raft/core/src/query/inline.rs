//! Finds the inline appends that wait to be moved to segments.

use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1;

use super::{PAGE_MAX, get, key_number, named_inode};
use crate::change::Corruption;
use crate::keys;
use crate::ops::erase::Erased;
use crate::records::ExtentRecord;
use crate::view::View;

/// A page ends once it has this much data, so that it does not delay a session's other responses.
const PAGE_BYTES: u64 = 1 << 20;

/// A page of live inline appends with their bytes, ordered by inode and offset.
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
    let entries = view.scan(&from, &to, PAGE_MAX)?;
    let mut page = v1::PlacedExtents {
        end: entries.len() < PAGE_MAX,
        ..v1::PlacedExtents::default()
    };
    let (mut bytes, mut erased) = (0, (None, Erased::default()));
    for (key, _) in &entries {
        if bytes >= PAGE_BYTES {
            page.end = false;
            break;
        }
        // The sums have no offset.
        let Some(offset) = keys::number(key, 2) else {
            continue;
        };
        let ino = Ino(key_number(key, 1)?);
        (page.next_ino, page.next_offset) = (ino.0, offset + 1);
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
            bytes += extent.length;
            page.extents.push(v1::PlacedExtent {
                ino: ino.0,
                extent: Some(extent.extent(offset)),
            });
        }
    }
    Ok(page)
}
