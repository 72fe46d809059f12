//! Where snapshots lie in a volume, and how one names its source.

use bytes::Bytes;
use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;

/// The directory of the root that snapshots are in.
pub(crate) const DIRECTORY: &str = heliofs_proto::names::SNAPSHOTS;

/// Keeps what it is a snapshot of.
pub(crate) const SOURCE: &[u8] = b"trusted.heliofs.source";

/// A snapshot with this attribute is removed by a later one that has it too.
pub(crate) const ROTATED: &[u8] = b"trusted.heliofs.rotated";

/// What the top directory of a snapshot says about it.
pub(crate) struct Marks {
    /// The path inside the volume.
    pub(crate) source: String,
    pub(crate) is_rotated: bool,
}

impl Marks {
    /// The commands that put them on `ino`.
    pub(crate) fn ops(&self, ino: u64) -> Vec<Op> {
        let rotated = self.is_rotated.then_some((ROTATED, "1"));
        let marks = rotated.into_iter().chain([(SOURCE, self.source.as_str())]);
        let set = |(name, value): (&'static [u8], &str)| {
            Op::SetXattr(v1::SetXattr {
                ino,
                name: Bytes::from_static(name),
                value: Bytes::copy_from_slice(value.as_bytes()),
                ..v1::SetXattr::default()
            })
        };
        marks.map(set).collect()
    }
}
