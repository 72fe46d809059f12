//! What a volume retains for its backup and for held dumps.

use bytes::Bytes;
use heliofs_proto::v1::Retention;
use prost::Message;

use super::Record;
use crate::change::Corruption;
use crate::codec::{Reader, Writer};

/// One per volume, from feature version 14 on. A volume that retains nothing has none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RetentionRecord(pub Retention);

impl Record for RetentionRecord {
    fn encode(&self) -> Bytes {
        let mut w = Writer::record(1);
        w.rest(&self.0.encode_to_vec());
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let mut r = Reader::record(key, value, 1)?;
        let retention = Retention::decode(r.rest())
            .map_err(|_| r.corrupt("the retention record cannot be decoded"))?;
        Ok(Self(retention))
    }
}
