//! The sizes and checksums of the parts that an object was made of.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use s3s::dto::{Checksum, GetObjectAttributesParts, ObjectPart};

use super::sums::{from_line, unbase64, with_sums};
use crate::objects::Object;
use crate::objects::parts::Part;

/// The extended attribute with the checksum of each part, in binary.
pub(super) const CHECKSUMS: &str = "object.part-checksums";

/// The attribute travels with every lookup of the object, so larger ones are not stored.
const BYTES_MAX: usize = 16 << 10;

/// Parts in one response.
const COUNT_MAX: i32 = 1000;

/// The value of [`CHECKSUMS`], if all parts have a checksum of the algorithm that `sums` has.
pub(super) fn checksums(sums: &str, parts: &[Part]) -> Option<Bytes> {
    let (name, _) = sums.split_once(':')?;
    let sum = |part: &Part| unbase64(part.sums.strip_prefix(name)?.strip_prefix(':')?);
    let all = parts.iter().map(sum).collect::<Option<Vec<_>>>()?.concat();
    (all.len() <= BYTES_MAX).then(|| all.into())
}

/// The checksum of the part at `index` of `count`, with the type of the object's checksum.
pub(super) fn checksum(object: &Object, index: usize, count: usize) -> Option<Checksum> {
    let mut sums = object.sums.split(' ');
    let (whole, kind) = sums.find_map(|it| Some((it, from_line(it).checksum_type?)))?;
    let (name, _) = whole.split_once(':')?;
    let all = object.meta.get(CHECKSUMS)?;
    let sum = all.chunks((all.len() / count).max(1)).nth(index)?;
    Some(Checksum {
        checksum_type: Some(kind),
        ..from_line(&format!("{name}:{}", BASE64_STANDARD.encode(sum)))
    })
}

/// The parts after `marker`. `None`: the object was not uploaded in parts.
pub(super) fn describe(
    object: &Object,
    marker: Option<i32>,
    max: Option<i32>,
) -> Option<GetObjectAttributesParts> {
    let (_, count) = object.etag.split_once('-')?;
    let count = count.parse().ok().filter(|count| *count > 0)?;
    let (marker, max) = (
        marker.unwrap_or(0).max(0),
        max.unwrap_or(COUNT_MAX).clamp(0, COUNT_MAX),
    );
    let ranges = object.parts();
    let shown = ranges.iter().enumerate().skip(marker as usize);
    let parts = shown.take(max as usize).map(|(index, range)| {
        let sums = checksum(object, index, ranges.len()).unwrap_or_default();
        with_sums!(
            ObjectPart {
                part_number: i32::try_from(index + 1).ok(),
                size: i64::try_from(range.end - range.start).ok(),
            },
            sums
        )
    });
    let parts: Vec<_> = parts.collect();
    Some(GetObjectAttributesParts {
        is_truncated: Some(marker as usize + parts.len() < ranges.len()),
        max_parts: Some(max),
        next_part_number_marker: parts.last().and_then(|last| last.part_number),
        part_number_marker: Some(marker),
        parts: Some(parts),
        total_parts_count: Some(count),
    })
}
