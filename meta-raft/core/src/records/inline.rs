//! The records of the index of inline appends.

use bytes::Bytes;

use super::Record;
use crate::change::Corruption;
use crate::codec::{Reader, Writer};

/// What an extent, a file or the volume counts towards the limits on inline appends, in bytes.
/// A charge of 0 has no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct ChargeRecord(pub(crate) u64);

impl Record for ChargeRecord {
    fn encode(&self) -> Bytes {
        let mut w = Writer::record(1);
        w.varint(self.0);
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let mut r = Reader::record(key, value, 1)?;
        let charge = r.varint()?;
        r.end()?;
        Ok(Self(charge))
    }
}
