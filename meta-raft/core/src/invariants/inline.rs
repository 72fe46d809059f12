//! The index of inline appends: each entry matches its extent, and the sums match the entries.

use std::collections::BTreeMap;

use heliofs_proto::ids::{Ino, VolumeId};

use super::{Found, decode, each_in, get, number};
use crate::change::Corruption;
use crate::records::{ChargeRecord, ExtentRecord};
use crate::view::View;
use crate::{inline, keys};

pub(super) fn check(
    view: &impl View,
    volume: VolumeId,
    found: &mut Found,
) -> Result<(), Corruption> {
    // The recorded and the actual sum of each file. Inode 0 stands for the volume.
    let mut sums: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    each_in(view, keys::inline_range(volume), |key, value| {
        let (ino, ChargeRecord(recorded)) = (number(key, 1)?, decode(key, value)?);
        let Some(offset) = keys::number(key, 2) else {
            sums.entry(ino).or_default().0 = recorded;
            return Ok(());
        };
        let extent: Option<ExtentRecord> = get(view, &keys::extent(volume, Ino(ino), offset))?;
        let actual = extent.map_or(0, |extent| inline::charge(offset, &extent));
        found.expect(recorded == actual && actual > 0, || {
            format!("the inline append {ino}/{offset} is charged {recorded} instead of {actual}")
        });
        for owner in [0, ino] {
            sums.entry(owner).or_default().1 += actual;
        }
        Ok(())
    })?;
    for (ino, (recorded, actual)) in sums {
        found.expect(recorded == actual, || {
            let owner = match ino {
                0 => "the volume".to_owned(),
                _ => format!("inode {ino}"),
            };
            format!("{owner} is charged {recorded} for inline appends that total {actual}")
        });
    }
    Ok(())
}
