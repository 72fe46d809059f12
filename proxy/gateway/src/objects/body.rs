//! Bytes of objects that come in: stored while they arrive, and named by nothing until somebody puts them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use heliofs_proto::limits::FRAME_BYTES_MAX;
use heliofs_proto::v1;
use heliofs_vfs::Placed;
use md5::{Digest, Md5};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::name::hex;
use super::{Error, Objects, SILENCE_MAX, SMALL_BYTES};

/// Frames of one body that are being stored.
const STORING_MAX: usize = 3;

/// Longest body. Source: the limit of S3 and of Swift.
pub const BYTES_MAX: u64 = 5 << 30;

/// The length of the frame that begins at `offset`. Frames grow with the body, so that the longest has few enough for one command.
fn frame_bytes(offset: u64, segment_bytes: u64) -> u64 {
    let grown = (offset / 48 + 1).next_multiple_of(1 << 20);
    grown.max(segment_bytes).min(FRAME_BYTES_MAX)
}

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
    offset: u64,
    pieces: Vec<Bytes>,
    length: u64,
}

/// A frame on its way to the bucket. It has a task, since a client that pauses must not stop an upload that others wait behind.
type Storing = JoinHandle<Result<Placed, Error>>;

async fn stored(storing: Storing) -> Result<Placed, Error> {
    storing
        .await
        .map_err(|error| Error::Failed(error.to_string()))?
}

impl Objects {
    /// Stores a body. `seen` is shown every byte.
    ///
    /// Errors: `Broken`, if the body ends with an error or falls silent; `TooLarge`, `Busy`, `Unavailable`, `NoRoom`.
    pub async fn write<S, E>(
        &self,
        body: S,
        mut seen: impl FnMut(&[u8]) + Send,
    ) -> Result<Written, Error>
    where
        S: Stream<Item = Result<Bytes, E>> + Send,
        E: std::fmt::Display,
    {
        let body = body.map(|piece| piece.map_err(|error| Error::Broken(error.to_string())));
        let mut body = std::pin::pin!(body);
        let segment_bytes = self.session().storage().segment_bytes;
        let (mut written, mut md5) = (Written::default(), Md5::new());
        let (mut frame, mut storing, mut turn) = (Frame::default(), VecDeque::new(), None);
        let silent = |_| Error::Broken("the client stopped sending".to_owned());
        while let Some(piece) = timeout(SILENCE_MAX, body.next()).await.map_err(silent)? {
            let mut piece = piece?;
            written.length += piece.len() as u64;
            if written.length > BYTES_MAX {
                return Err(Error::TooLarge);
            }
            if written.length > SMALL_BYTES && turn.is_none() {
                turn = Some(self.turn().await?);
            }
            md5.update(&piece);
            seen(&piece);
            while !piece.is_empty() {
                let whole = frame_bytes(frame.offset, segment_bytes);
                let part = piece.split_to(piece.len().min((whole - frame.length) as usize));
                frame.length += part.len() as u64;
                frame.pieces.push(part);
                if frame.length == whole {
                    storing.push_back(self.store(&mut frame));
                }
                if storing.len() >= STORING_MAX
                    && let Some(first) = storing.pop_front()
                {
                    written.placed.push(stored(first).await?);
                }
            }
        }
        written.md5 = md5.finalize().into();
        if written.length <= self.fs.inline_bytes_max() {
            written.inline = frame.pieces.concat().into();
        } else if frame.length > 0 {
            storing.push_back(self.store(&mut frame));
        }
        for frame in storing {
            written.placed.push(stored(frame).await?);
        }
        Ok(written)
    }

    /// Sends a frame off, and leaves the next one in its place.
    fn store(&self, frame: &mut Frame) -> Storing {
        let Frame {
            offset,
            pieces,
            length,
        } = std::mem::take(frame);
        frame.offset = offset + length;
        let fs = Arc::clone(&self.fs);
        tokio::spawn(async move { Ok(fs.place(offset, pieces).await?) })
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::limits::PUT_EXTENTS_MAX;

    use super::*;

    #[test]
    fn the_longest_body_fits_one_command_whatever_the_size_of_segments() {
        for segment_bytes in [64 << 10, 1 << 20, 4 << 20, 64 << 20] {
            let next = |offset: &u64| Some(offset + frame_bytes(*offset, segment_bytes));
            let frames = std::iter::successors(Some(0), next).take_while(|at| *at < BYTES_MAX);
            assert!(frames.count() <= PUT_EXTENTS_MAX, "{segment_bytes}");
        }
    }
}
