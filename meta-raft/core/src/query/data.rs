//! File content: which extents hold a range.

use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, FileKind};

use super::{PAGE_MAX, QueryError, get, inode_record};
use crate::change::Corruption;
use crate::keys;
use crate::ops::extents;
use crate::records::ChargeRecord;
use crate::view::View;

/// The most inline data in a page. A full page of inline extents would not fit in a message.
const PAGE_INLINE_BYTES_MAX: u64 = 4 << 20;

/// What the volume's inline data counts towards its limit, in bytes. This reads one record.
pub fn inline_charge(view: &impl View, volume: VolumeId) -> Result<u64, Corruption> {
    let sum: Option<ChargeRecord> = get(view, &keys::inline_volume(volume))?;
    Ok(sum.unwrap_or_default().0)
}

/// Extents that intersect `[offset, offset + length)`, whole as they are stored, the first `extents_max` of them (and at most
/// [`PAGE_MAX`]), with the file's attributes. A page with much inline data ends earlier.
///
/// Errors: `STALE`; `IS_DIRECTORY`; `INVALID` for anything else without content.
pub fn get_extents(
    view: &impl View,
    volume: VolumeId,
    ino: Ino,
    offset: u64,
    length: u64,
    extents_max: u32,
) -> Result<v1::ExtentPage, QueryError> {
    let inode = inode_record(view, volume, ino)?;
    match inode.kind {
        FileKind::File => {}
        FileKind::Directory => return Err(FsError::IsDirectory.into()),
        _ => return Err(FsError::Invalid.into()),
    }
    let max = (extents_max as usize).min(PAGE_MAX);
    let mut page = extents::live_extents(view, volume, ino, &inode, offset, length, max)?;
    let mut bytes = 0;
    let excess = page.extents.iter().position(|(_, extent)| {
        bytes += extent.inline_len();
        bytes > PAGE_INLINE_BYTES_MAX
    });
    if let Some(excess) = excess {
        page.complete_to = page.extents[excess].0;
        page.extents.truncate(excess);
    }
    Ok(v1::ExtentPage {
        extents: page
            .extents
            .into_iter()
            .map(|(offset, extent)| extent.extent(offset))
            .collect(),
        complete_to: page.complete_to,
        attr: Some(inode.attr(ino)),
        ..v1::ExtentPage::default()
    })
}
