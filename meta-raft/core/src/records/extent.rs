//! Extents: where a range of a file's bytes lies.

use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::inline::{ENCRYPTED_SEGMENT, ENCRYPTION_OVERHEAD};
use heliofs_proto::limits::INLINE_BYTES_MAX;
use heliofs_proto::v1;

use super::Record;
use crate::change::Corruption;
use crate::codec::{Reader, Writer};

/// Under (ino, offset).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtentRecord {
    /// Bytes; at least 1.
    pub length: u64,
    /// seq of the command that wrote it; an erase record kills extents that are older than itself.
    pub seq: u64,
    /// Where the bytes are.
    pub data: ExtentData,
}

/// Where the bytes of an extent are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExtentData {
    /// In the record itself. These are the file's bytes if there are exactly `length` of them.
    /// More than that are the encrypted form: see [`ExtentRecord::encrypted_block`].
    Inline(Bytes),
    /// In a frame of a segment.
    Segment {
        /// The object.
        segment: SegmentId,
        /// The frame's number in it.
        frame: u32,
        /// The first byte in the decoded frame.
        frame_offset: u32,
    },
}

/// The encrypted form is the extent's offset in the block's plaintext, followed by the block.
fn encrypted_data(block: &[u8], start: u16) -> ExtentData {
    ExtentData::Inline([&start.to_be_bytes()[..], block].concat().into())
}

/// Whether the block has a valid size, and its plaintext contains the range.
fn is_in_block(block: &[u8], start: u32, length: u64) -> bool {
    let plaintext = block.len().saturating_sub(ENCRYPTION_OVERHEAD);
    length > 0
        && plaintext <= INLINE_BYTES_MAX
        && length.saturating_add(start.into()) <= plaintext as u64
}

impl ExtentRecord {
    /// An inline extent of `length` bytes from `start` in the plaintext of an encrypted block.
    /// Returns `None` if the block is too large or does not contain that range.
    pub fn encrypted(block: &[u8], start: u32, length: u64, seq: u64) -> Option<Self> {
        is_in_block(block, start, length).then(|| Self {
            length,
            seq,
            data: encrypted_data(block, start as u16),
        })
    }

    /// The block of an encrypted inline extent, and where the extent starts in its plaintext.
    pub fn encrypted_block(&self) -> Option<(Bytes, u32)> {
        match &self.data {
            ExtentData::Inline(bytes) if bytes.len() as u64 > self.length => {
                let start = u16::from_be_bytes(*bytes.first_chunk()?);
                Some((bytes.slice(size_of::<u16>()..), start.into()))
            }
            _ => None,
        }
    }

    /// How many bytes of data the record holds, which for a part of a block exceeds its length.
    pub(crate) fn inline_len(&self) -> u64 {
        match &self.data {
            ExtentData::Inline(bytes) => bytes.len() as u64,
            ExtentData::Segment { .. } => 0,
        }
    }

    /// The part of it that starts `skip` bytes in and is `length` bytes long; both lie inside it.
    #[must_use]
    pub fn part(&self, skip: u64, length: u64) -> Self {
        debug_assert!(length > 0 && skip + length <= self.length);
        let data = match &self.data {
            // Only the whole block can be authenticated.
            ExtentData::Inline(_) if let Some((block, start)) = self.encrypted_block() => {
                encrypted_data(&block, start as u16 + skip as u16)
            }
            ExtentData::Inline(bytes) => {
                ExtentData::Inline(bytes.slice(skip as usize..(skip + length) as usize))
            }
            ExtentData::Segment {
                segment,
                frame,
                frame_offset,
            } => ExtentData::Segment {
                segment: *segment,
                frame: *frame,
                frame_offset: frame_offset + skip as u32,
            },
        };
        Self {
            length,
            seq: self.seq,
            data,
        }
    }

    /// As clients see it.
    pub fn extent(&self, offset: u64) -> v1::Extent {
        let (segment, frame, frame_offset, inline_bytes) = match &self.data {
            ExtentData::Inline(_) if let Some((block, start)) = self.encrypted_block() => {
                (ENCRYPTED_SEGMENT, 0, start, block)
            }
            ExtentData::Inline(bytes) => (0, 0, 0, bytes.clone()),
            ExtentData::Segment {
                segment,
                frame,
                frame_offset,
            } => (segment.0, *frame, *frame_offset, Bytes::new()),
        };
        v1::Extent {
            offset,
            length: self.length,
            segment,
            frame,
            frame_offset,
            inline_bytes,
            seq: self.seq,
        }
    }
}

impl Record for ExtentRecord {
    fn encode(&self) -> Bytes {
        let mut w = Writer::record(1);
        w.varint(self.length).varint(self.seq);
        match &self.data {
            ExtentData::Inline(bytes) if self.encrypted_block().is_some() => w.u8(2).rest(bytes),
            ExtentData::Inline(bytes) => w.u8(0).rest(bytes),
            ExtentData::Segment {
                segment,
                frame,
                frame_offset,
            } => w
                .u8(1)
                .varint(segment.0)
                .varint((*frame).into())
                .varint((*frame_offset).into()),
        };
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let mut r = Reader::record(key, value, 1)?;
        let length = r.varint()?;
        let seq = r.varint()?;
        let data = match r.u8()? {
            0 => ExtentData::Inline(r.rest()),
            1 => {
                let data = ExtentData::Segment {
                    segment: SegmentId(r.varint()?),
                    frame: r.varint32()?,
                    frame_offset: r.varint32()?,
                };
                r.end()?;
                data
            }
            2 => {
                let data = ExtentData::Inline(r.rest());
                let extent = Self { length, seq, data };
                return match extent.encrypted_block() {
                    Some((block, start)) if is_in_block(&block, start, length) => Ok(extent),
                    _ => Err(Corruption::Record {
                        key: key.to_vec(),
                        why: "the encrypted block does not contain the extent",
                    }),
                };
            }
            _ => return Err(r.corrupt("unknown extent form")),
        };
        match &data {
            ExtentData::Inline(bytes) if bytes.len() as u64 != length => Err(Corruption::Record {
                key: key.to_vec(),
                why: "inline bytes differ from the length",
            }),
            _ => Ok(Self { length, seq, data }),
        }
    }
}
