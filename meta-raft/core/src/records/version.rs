//! Who changed an inode last, and when somebody else did.

use heliofs_proto::ids::SessionId;

use crate::change::Corruption;
use crate::codec::{Reader, Writer};

/// Of an inode's content, or of its attributes. The default: unchanged since it was made, or since the volume has versions.
///
/// A session's own changes never stand in its way. So it need not know their outcome, or their order, to say what it builds on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version {
    /// Of the last change.
    seq: u64,
    /// Who made it.
    session: SessionId,
    /// Of the last change that another session made.
    others_seq: u64,
}

impl Version {
    /// After `session` has made a change at `seq`.
    #[must_use]
    pub fn next(self, session: SessionId, seq: u64) -> Self {
        Self {
            seq,
            session,
            others_seq: self.last_by_others(session),
        }
    }

    /// The seq of the last change that `session` has not made itself; 0: there was none.
    pub fn last_by_others(self, session: SessionId) -> u64 {
        match self.session == session {
            true => self.others_seq,
            false => self.seq,
        }
    }

    pub(super) fn write(self, w: &mut Writer) {
        w.varint(self.seq);
        if self.seq != 0 {
            w.varint(self.session.0).varint(self.others_seq);
        }
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, Corruption> {
        Ok(match r.varint()? {
            0 => Self::default(),
            seq => Self {
                seq,
                session: SessionId(r.varint()?),
                others_seq: r.varint()?,
            },
        })
    }
}
