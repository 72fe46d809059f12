//! Who changed an inode last, and when somebody else did.

use heliofs_proto::ids::MountId;
use heliofs_proto::v1;

use crate::change::Corruption;
use crate::codec::{Reader, Writer};

/// Of an inode's content, or of its attributes. The default: unchanged since it was made, or since the volume has versions.
///
/// A mount's own changes never stand in its way. So it need not know their outcome, or their order, to say what it builds on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version(pub(crate) v1::Version);

impl Version {
    /// After `mount` has made a change at `seq`.
    #[must_use]
    pub fn next(self, mount: MountId, seq: u64) -> Self {
        Self(v1::Version {
            seq,
            mount: mount.0,
            others_seq: self.0.last_by_others(mount),
        })
    }

    /// Whether another mount has made a change that one which knew all up to `known_seq` has missed.
    pub fn is_unseen(self, mount: MountId, known_seq: u64) -> bool {
        self.0.last_by_others(mount) > known_seq
    }

    pub(super) fn write(self, w: &mut Writer) {
        w.varint(self.0.seq);
        if self.0.seq != 0 {
            w.varint(self.0.mount).varint(self.0.others_seq);
        }
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, Corruption> {
        Ok(match r.varint()? {
            0 => Self::default(),
            seq => Self(v1::Version {
                seq,
                mount: r.varint()?,
                others_seq: r.varint()?,
            }),
        })
    }
}
