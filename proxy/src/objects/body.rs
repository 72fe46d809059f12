//! Bytes of objects that come in: stored while they arrive, and named by nothing until somebody puts them.

use bytes::Bytes;
use fuse_client::Placed;
use futures::stream::FuturesOrdered;
use futures::{Stream, StreamExt};
use heliofs_proto::limits::{FRAME_BYTES_MAX, INLINE_BYTES_MAX};
use heliofs_proto::v1;
use md5::{Digest, Md5};

use super::name::hex;
use super::{Error, Objects};

/// Frames of one body that are being stored.
const STORING_MAX: usize = 3;

/// So many frames have the usual size; then they grow, so that the largest object has few enough for one command.
const USUAL_FRAMES: usize = 100;

/// A whole body. Dropped without being put, it is deleted again.
#[derive(Debug, Default)]
pub struct Written {
    placed: Vec<Placed>,
    /// Of a small one: all its bytes, which are kept with the metadata.
    inline: Bytes,
    /// Bytes.
    pub length: u64,
    /// Their sum.
    pub md5: [u8; 16],
}

impl Written {
    /// For a command that is about to be proposed.
    pub(super) fn name(&self) -> (Vec<v1::Segment>, Vec<v1::Extent>) {
        if !self.inline.is_empty() {
            let inline = v1::Extent {
                length: self.length,
                inline_bytes: self.inline.clone(),
                ..v1::Extent::default()
            };
            return (Vec::new(), vec![inline]);
        }
        self.placed.iter().map(Placed::name).unzip()
    }

    /// That command was refused.
    pub(super) fn refused(&self) {
        self.placed.iter().for_each(Placed::refused);
    }

    /// The sum as ETags have it.
    pub fn etag(&self) -> String {
        hex(&self.md5)
    }
}

/// Pieces that wait to become a frame.
#[derive(Default)]
struct Frame {
    pieces: Vec<Bytes>,
    length: u64,
}

impl Objects {
    /// Stores a body. `seen` is shown every byte.
    ///
    /// Errors: `Broken`, if the body ends with an error; `Unavailable`, `NoRoom`.
    pub async fn write<S, E>(
        &self,
        body: S,
        mut seen: impl FnMut(&[u8]) + Send,
    ) -> Result<Written, Error>
    where
        S: Stream<Item = Result<Bytes, E>> + Send,
        E: std::fmt::Display,
    {
        let mut body = std::pin::pin!(body);
        let usual = self.fs.session().storage().segment_bytes.max(1 << 20);
        let (mut md5, mut offset) = (Md5::new(), 0);
        let (mut frame, mut frames) = (Frame::default(), 0);
        let mut storing = FuturesOrdered::new();
        let mut placed = Vec::new();
        while let Some(piece) = body.next().await {
            let mut piece = piece.map_err(|error| Error::Broken(error.to_string()))?;
            md5.update(&piece);
            seen(&piece);
            while !piece.is_empty() {
                let growth = 2 * (frames / USUAL_FRAMES) as u32;
                let whole = usual
                    .saturating_mul(1 << growth.min(16))
                    .min(FRAME_BYTES_MAX);
                let room = usize::try_from(whole - frame.length).unwrap_or(usize::MAX);
                let part = piece.split_to(piece.len().min(room));
                frame.length += part.len() as u64;
                frame.pieces.push(part);
                if frame.length == whole {
                    let full = std::mem::take(&mut frame);
                    storing.push_back(self.fs.place(offset, full.pieces));
                    offset += full.length;
                    frames += 1;
                    while storing.len() >= STORING_MAX {
                        if let Some(stored) = storing.next().await {
                            placed.push(stored?);
                        }
                    }
                }
            }
        }
        let length = offset + frame.length;
        let mut written = Written {
            length,
            md5: md5.finalize().into(),
            ..Written::default()
        };
        if length <= INLINE_BYTES_MAX as u64 {
            written.inline = frame.pieces.concat().into();
            return Ok(written);
        }
        if frame.length > 0 {
            storing.push_back(self.fs.place(offset, frame.pieces));
        }
        while let Some(stored) = storing.next().await {
            placed.push(stored?);
        }
        written.placed = placed;
        Ok(written)
    }
}
