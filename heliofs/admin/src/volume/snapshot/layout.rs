//! Where snapshots lie in a volume, and how one names its source.

use bytes::Bytes;
use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;

/// The directory of the root that snapshots are in.
pub(crate) const DIRECTORY: &str = heliofs_proto::names::SNAPSHOTS;

/// Keeps what it is a snapshot of.
pub(crate) const SOURCE: &[u8] = b"trusted.heliofs.source";

/// Says on a snapshot what it is of.
pub(crate) fn mark(ino: u64, source: &str) -> Op {
    Op::SetXattr(v1::SetXattr {
        ino,
        name: Bytes::from_static(SOURCE),
        value: Bytes::copy_from_slice(source.as_bytes()),
        ..v1::SetXattr::default()
    })
}
