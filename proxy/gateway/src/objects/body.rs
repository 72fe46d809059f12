//! Bytes of objects that come in: stored while they arrive, and named by nothing until somebody puts them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use heliofs_proto::inline::COMMAND_BYTES_MAX;
use heliofs_proto::limits::{FRAME_BYTES_MAX, PUT_EXTENTS_MAX};
use heliofs_proto::v1;
use heliofs_vfs::{Fs, Placed};
use md5::{Digest, Md5};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::budget::{FREE_BYTES, Lease, PATIENCE};
use super::name::hex;
use super::{Error, Objects, SILENCE_MAX, SMALL_BYTES};

/// Frames of one body that are being stored.
const STORING_MAX: usize = 3;

/// Longest body. Source: the limit of S3 and of Swift.
pub const BYTES_MAX: u64 = 5 << 30;

/// Of the extents of one command, these are kept for frames that are stored before they are full.
const SPARE_FRAMES: u64 = 40;

/// A client that has used those up must send this many bytes per second while others wait.
const RATE_MIN: u64 = 128 << 10;

/// What [`Error::Broken`] says of a client that is too slow.
pub(crate) const TOO_SLOW: &str = "the client sent its data too slowly";

/// Cuts a body into frames that are as small as possible, yet few enough for one command.
struct Cutter {
    segment_bytes: u64,
    /// The body is not longer.
    length: Option<u64>,
    /// How many more frames may be stored early.
    spare: u64,
}

impl Cutter {
    fn new(segment_bytes: u64, length: Option<u64>) -> Self {
        let mut cutter = Self {
            segment_bytes,
            length,
            spare: SPARE_FRAMES,
        };
        if let Some(length) = length {
            cutter.spare = (PUT_EXTENTS_MAX as u64).saturating_sub(length.div_ceil(cutter.at(0)));
        }
        cutter
    }

    /// The length of the frame that begins at `offset`. Without a known length, frames grow.
    fn at(&self, offset: u64) -> u64 {
        let needed = match self.length {
            Some(length) => length / (PUT_EXTENTS_MAX as u64 - SPARE_FRAMES),
            None => (offset / 16).min((24 << 20) - 1),
        };
        let needed = (needed + 1).next_multiple_of(1 << 20);
        needed.max(self.segment_bytes).min(FRAME_BYTES_MAX)
    }
}

/// A whole body. Dropped without being put, it is deleted again.
#[derive(Debug, Default)]
pub struct Written {
    placed: Vec<Placed>,
    /// Of a small one: all its bytes, which are kept with the metadata.
    inline: Bytes,
    /// All bytes of one that may fit into its command. It is uploaded only if it does not.
    pub(super) unsent: Bytes,
    /// The memory of `unsent`.
    _lease: Option<Lease>,
    /// Bytes.
    pub length: u64,
    /// Their sum.
    pub md5: [u8; 16],
}

impl Written {
    /// The same body, with nothing left unsent.
    pub(super) async fn uploaded(&self, fs: &Fs) -> Result<Self, Error> {
        let mut placed = self.placed.clone();
        if !self.unsent.is_empty() {
            placed.push(fs.place(0, vec![self.unsent.clone()]).await?);
        }
        Ok(Self {
            placed,
            inline: self.inline.clone(),
            length: self.length,
            md5: self.md5,
            ..Self::default()
        })
    }

    /// For a command that is about to be proposed, after [`Self::uploaded`].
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

/// Bytes that wait to become a frame. They are copied, since a piece keeps alive the whole buffer
/// that the connection read it into.
#[derive(Default)]
struct Frame {
    offset: u64,
    bytes: Vec<u8>,
    /// With the time at which it was granted.
    lease: Option<(Lease, Instant)>,
}

/// A frame on its way to the bucket. It has a task, since a client that pauses must not stop an upload that others wait behind.
type Storing = JoinHandle<Result<Placed, Error>>;

async fn stored(storing: Storing) -> Result<Placed, Error> {
    storing
        .await
        .map_err(|error| Error::Failed(error.to_string()))?
}

impl Objects {
    /// Stores a body, or keeps a small one in memory until it is put. `seen` is shown every byte.
    ///
    /// Errors: `Broken`, if the body ends with an error or falls silent; `TooLarge`, `Busy`, `Unavailable`, `NoRoom`.
    pub async fn write<S, E>(
        &self,
        body: S,
        seen: impl FnMut(&[u8]) + Send,
    ) -> Result<Written, Error>
    where
        S: Stream<Item = Result<Bytes, E>> + Send,
        E: std::fmt::Display,
    {
        self.write_within(body, None, seen).await
    }

    /// Like [`Objects::write`], for a body of at most `length` bytes, which takes less memory.
    pub(crate) async fn write_within<S, E>(
        &self,
        body: S,
        length: Option<u64>,
        mut seen: impl FnMut(&[u8]) + Send,
    ) -> Result<Written, Error>
    where
        S: Stream<Item = Result<Bytes, E>> + Send,
        E: std::fmt::Display,
    {
        let body = body.map(|piece| piece.map_err(|error| Error::Broken(error.to_string())));
        let mut body = std::pin::pin!(body);
        let storage = self.session().storage();
        let is_encoded =
            storage.encryption.is_some() || !matches!(&storage.compress[..], "" | "none");
        let mut writer = Writer {
            objects: self,
            cutter: Cutter::new(storage.segment_bytes, length.map(|it| it.min(BYTES_MAX))),
            copies: 1 + u64::from(is_encoded),
            frame: Frame::default(),
            storing: VecDeque::new(),
            written: Written::default(),
        };
        let (mut md5, mut turn, mut heard) = (Md5::new(), None, Instant::now());
        loop {
            writer.make_way().await?;
            let piece = match timeout(PATIENCE / 4, body.next()).await {
                Ok(Some(piece)) => piece?,
                Ok(None) => break,
                Err(_) if heard.elapsed() < SILENCE_MAX => continue,
                Err(_) => return Err(Error::Broken(TOO_SLOW.to_owned())),
            };
            let received = writer.written.length + piece.len() as u64;
            if received > BYTES_MAX {
                return Err(Error::TooLarge);
            }
            if length.is_some_and(|length| received > length) {
                return Err(Error::Broken("it is longer than declared".to_owned()));
            }
            if received > SMALL_BYTES && turn.is_none() {
                // Nobody waits for a turn with memory that those who have one may need.
                turn = match Arc::clone(&self.transfers).try_acquire_owned() {
                    Ok(turn) => Some(turn),
                    Err(_) => {
                        writer.store_early().await?;
                        Some(self.turn().await?)
                    }
                };
            }
            writer.written.length = received;
            md5.update(&piece);
            seen(&piece);
            writer.add(&piece).await?;
            heard = Instant::now();
        }
        writer.written.md5 = md5.finalize().into();
        writer.finish().await
    }
}

/// Stores one body within the memory budget.
struct Writer<'a> {
    objects: &'a Objects,
    cutter: Cutter,
    /// 2 if a frame is compressed or encrypted on its way.
    copies: u64,
    frame: Frame,
    storing: VecDeque<Storing>,
    written: Written,
}

impl Writer<'_> {
    async fn add(&mut self, mut piece: &[u8]) -> Result<(), Error> {
        while !piece.is_empty() {
            let (offset, filled) = (self.frame.offset, self.frame.bytes.len());
            let whole = self.cutter.at(offset);
            let (part, rest) = piece.split_at(piece.len().min(whole as usize - filled));
            if self.frame.lease.is_none() && (filled + part.len()) as u64 > FREE_BYTES {
                let bytes = self
                    .cutter
                    .length
                    .map_or(whole, |it| whole.min(it - offset));
                let budget = &self.objects.budget;
                let lease = match self.cutter.spare {
                    0 => budget.lease_firmly(bytes * self.copies).await?,
                    _ => budget.lease(bytes * self.copies).await?,
                };
                self.frame.lease = Some((lease, Instant::now()));
                self.frame.bytes.reserve_exact(bytes as usize - filled);
            }
            self.frame.bytes.extend_from_slice(part);
            piece = rest;
            if self.frame.bytes.len() as u64 == whole {
                self.store().await?;
            }
        }
        Ok(())
    }

    /// Frees the memory of a slow client if other requests wait for it.
    async fn make_way(&mut self) -> Result<(), Error> {
        let Some((_, since)) = &self.frame.lease else {
            return Ok(());
        };
        let budget = &self.objects.budget;
        let earned = Duration::from_secs(self.frame.bytes.len() as u64 / RATE_MIN);
        match self.cutter.spare {
            0 if budget.is_firm_contended() && since.elapsed() > 5 * PATIENCE + earned => {
                Err(Error::Broken(TOO_SLOW.to_owned()))
            }
            1.. if budget.is_contended() && since.elapsed() > PATIENCE => self.store_early().await,
            _ => Ok(()),
        }
    }

    /// Stores a frame that is not full, if it has a lease and the command has an extent to spare.
    async fn store_early(&mut self) -> Result<(), Error> {
        if self.frame.lease.is_none() || self.cutter.spare == 0 {
            return Ok(());
        }
        self.cutter.spare -= 1;
        self.frame.bytes.shrink_to_fit();
        self.store().await
    }

    /// Sends a frame off, and leaves the next one in its place.
    async fn store(&mut self) -> Result<(), Error> {
        let Frame {
            offset,
            bytes,
            lease,
        } = std::mem::take(&mut self.frame);
        self.frame.offset = offset + bytes.len() as u64;
        let fs = Arc::clone(&self.objects.fs);
        fs.metrics().written_bytes.inc_by(bytes.len() as u64);
        self.storing.push_back(tokio::spawn(async move {
            let _lease = lease;
            Ok(fs.place(offset, vec![bytes.into()]).await?)
        }));
        if self.storing.len() >= STORING_MAX
            && let Some(first) = self.storing.pop_front()
        {
            self.written.placed.push(stored(first).await?);
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<Written, Error> {
        if self.written.length <= self.objects.fs.inline_bytes_max() {
            let metrics = self.objects.fs.metrics();
            metrics.written_bytes.inc_by(self.written.length);
            self.written.inline = self.frame.bytes.into();
        } else if self.frame.offset == 0 && self.frame.bytes.len() <= COMMAND_BYTES_MAX {
            let metrics = self.objects.fs.metrics();
            metrics.written_bytes.inc_by(self.written.length);
            self.written.unsent = self.frame.bytes.into();
            self.written._lease = self.frame.lease.map(|(lease, _)| lease);
        } else if !self.frame.bytes.is_empty() {
            self.store().await?;
        }
        for frame in self.storing {
            self.written.placed.push(stored(frame).await?);
        }
        Ok(self.written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_body_fits_one_command_whatever_the_size_of_segments() {
        for segment_bytes in [64 << 10, 1 << 20, 4 << 20, 64 << 20] {
            for length in [
                None,
                Some(1),
                Some(260 << 20),
                Some(1 << 30),
                Some(BYTES_MAX),
            ] {
                let cutter = Cutter::new(segment_bytes, length);
                let next = |offset: &u64| Some(offset + cutter.at(*offset));
                let end = length.unwrap_or(BYTES_MAX);
                let frames = std::iter::successors(Some(0), next).take_while(|at| *at < end);
                let most = frames.count() + cutter.spare as usize;
                assert!(most <= PUT_EXTENTS_MAX, "{segment_bytes} {length:?}");
                assert!(cutter.spare >= SPARE_FRAMES);
                assert!(cutter.at(end) <= segment_bytes.max(24 << 20));
            }
        }
    }
}
