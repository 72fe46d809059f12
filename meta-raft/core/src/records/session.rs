//! Sessions and mounts: who may send mutations, and which replies are still kept.

use std::ops::Range;

use bytes::Bytes;
use heliofs_proto::ids::{SessionId, UnixNanos};

use super::Record;
use crate::change::Corruption;
use crate::codec::{Reader, Writer};
use crate::limits::INO_RANGES_MAX;

/// Under a session id. Replies with sequences from `acknowledged_below` on are kept under keys of their own.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SessionRecord {
    /// The client holds the replies of all sequences below this one.
    pub acknowledged_below: u64,
    /// Inode numbers that were given to it and that it has not used, oldest first; none is empty.
    pub inos: Vec<Range<u64>>,
    /// Its grants up to this number are over.
    pub passed_over: u64,
}

impl Record for SessionRecord {
    fn encode(&self) -> Bytes {
        // Later versions only where they say more: what was written under an earlier core level stays as it is.
        let version = match self.passed_over {
            0 if self.inos.is_empty() => 1,
            0 => 2,
            _ => 3,
        };
        let mut w = Writer::record(version);
        w.varint(self.acknowledged_below);
        if version >= 2 {
            write_inos(&self.inos, &mut w);
        }
        if version >= 3 {
            w.varint(self.passed_over);
        }
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let (version, mut r) = Reader::record_up_to(key, value, 3)?;
        let record = Self {
            acknowledged_below: r.varint()?,
            inos: if version >= 2 {
                read_inos(&mut r)?
            } else {
                Vec::new()
            },
            passed_over: if version >= 3 { r.varint()? } else { 0 },
        };
        if version == 2 && record.inos.is_empty() {
            return Err(r.corrupt("number of ranges"));
        }
        r.end()?;
        Ok(record)
    }
}

/// Under a mount's id. It outlives sessions, so that the mount can send in its next one what it has answered.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MountRecord {
    /// In which it was changed last, and when.
    pub session: SessionId,
    /// See `session`.
    pub time: UnixNanos,
    /// As [`SessionRecord::inos`].
    pub inos: Vec<Range<u64>>,
    /// The id of its last batch; 0: there was none.
    pub batch: u64,
    /// That one's reply, encoded.
    pub reply: Bytes,
}

impl Record for MountRecord {
    fn encode(&self) -> Bytes {
        let mut w = Writer::record(1);
        w.varint(self.session.0).i64(self.time.0);
        write_inos(&self.inos, &mut w);
        w.varint(self.batch).rest(&self.reply);
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let mut r = Reader::record(key, value, 1)?;
        Ok(Self {
            session: SessionId(r.varint()?),
            time: UnixNanos(r.i64()?),
            inos: read_inos(&mut r)?,
            batch: r.varint()?,
            reply: r.rest(),
        })
    }
}

fn write_inos(inos: &[Range<u64>], w: &mut Writer) {
    w.varint(inos.len() as u64);
    for range in inos {
        w.varint(range.start).varint(range.end);
    }
}

fn read_inos(r: &mut Reader<'_>) -> Result<Vec<Range<u64>>, Corruption> {
    let count = r.varint()?;
    if count > INO_RANGES_MAX as u64 {
        return Err(r.corrupt("number of ranges"));
    }
    let read = |_| match r.varint()?..r.varint()? {
        range if range.is_empty() => Err(r.corrupt("an empty range")),
        range => Ok(range),
    };
    (0..count).map(read).collect()
}
