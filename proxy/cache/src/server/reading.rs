//! Bytes of an object, one range after the other, from disk or as they arrive.

use std::fs::File;
use std::io;
use std::sync::Arc;

use blockstore::StoreError;
use bytes::Bytes;
use heliofs_proto::ids::SegmentId;

use super::buffers::BUFFER_BYTES;
use super::flight::Flight;
use super::{Busy, Server, Volume};
use crate::ranges::{first_part, range_of, start_of};

/// Where a range is.
pub(super) enum Held {
    Disk { file: Arc<File>, object_bytes: u64 },
    Arriving(Arc<Flight>),
}

/// Why bytes are not there.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error(transparent)]
    Bucket(#[from] StoreError),
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error("too many fetches from the bucket are in progress")]
    Busy(#[from] Busy),
    #[error("the object is shorter than expected")]
    Short,
}

impl Held {
    /// The length of the object; `None`: it ends before this range.
    pub(super) async fn object_bytes(&self) -> Result<Option<u64>, StoreError> {
        match self {
            Self::Disk { object_bytes, .. } => Ok(Some(*object_bytes)),
            Self::Arriving(flight) => flight.object_bytes().await,
        }
    }
}

/// A range that is being read.
struct Current {
    range: u32,
    held: Held,
    /// Of a flight: the next piece, and the place in the object where it begins.
    piece: (usize, u64),
}

/// See the module.
pub(super) struct Reading {
    server: Arc<Server>,
    volume: Arc<Volume>,
    segment: SegmentId,
    next: u64,
    end: u64,
    current: Option<Current>,
}

impl Reading {
    /// Bytes `[next, end)`, which the object has; `held` is its range `range`.
    pub(super) fn new(
        server: Arc<Server>,
        volume: Arc<Volume>,
        segment: SegmentId,
        (next, end): (u64, u64),
        (range, held): (u32, Held),
    ) -> Self {
        Self {
            server,
            volume,
            segment,
            next,
            end,
            current: Some(Current::new(range, held)),
        }
    }

    /// The next piece; `None`: that was all.
    pub(super) async fn next(&mut self) -> Option<Result<Bytes, ReadError>> {
        if self.next >= self.end {
            return None;
        }
        let piece = self.read().await;
        match &piece {
            Ok(piece) => self.next += piece.len() as u64,
            // An answer that breaks off is all that the reader sees.
            Err(error) => {
                tracing::warn!(volume = self.volume.name, segment = self.segment.0, %error, "a response was aborted");
                self.next = self.end;
            }
        }
        Some(piece)
    }

    async fn read(&mut self) -> Result<Bytes, ReadError> {
        let range = range_of(self.next);
        if self.current.as_ref().is_none_or(|it| it.range != range) {
            let held = self.server.hold(&self.volume, self.segment, range).await?;
            self.current = Some(Current::new(range, held));
        }
        let Some(current) = &mut self.current else {
            return Err(ReadError::Short);
        };
        let wanted = first_part(&(self.next..self.end));
        match &current.held {
            Held::Disk { file, .. } => {
                let (file, at) = (Arc::clone(file), wanted.start - start_of(range));
                let length = (wanted.end - wanted.start).min(BUFFER_BYTES as u64) as usize;
                let buffers = Arc::clone(&self.server.buffers);
                let piece = match buffers.read_cached(&file, at, length) {
                    Some(piece) => piece,
                    None => {
                        let read =
                            tokio::task::spawn_blocking(move || buffers.read(&file, at, length));
                        read.await.map_err(io::Error::other)??
                    }
                };
                self.server.metrics.hit_bytes.inc_by(piece.len() as u64);
                Ok(piece)
            }
            Held::Arriving(flight) => loop {
                let (number, begin) = current.piece;
                let piece = flight.piece(number).await?.ok_or(ReadError::Short)?;
                let end = begin + piece.len() as u64;
                if end <= wanted.start {
                    current.piece = (number + 1, end);
                    continue;
                }
                let from = (wanted.start - begin) as usize;
                let to = (wanted.end.min(end) - begin) as usize;
                self.server.metrics.passed_bytes.inc_by((to - from) as u64);
                return Ok(piece.slice(from..to));
            },
        }
    }
}

impl Current {
    fn new(range: u32, held: Held) -> Self {
        Self {
            range,
            held,
            piece: (0, start_of(range)),
        }
    }
}
