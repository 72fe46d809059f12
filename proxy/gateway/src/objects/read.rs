//! An object's bytes: the metadata says where they lie, and they come from the nearest copy.

use std::ops::Range;
use std::sync::Arc;

use blockstore::{FrameRange, StoreError};
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FsError};
use heliofs_vfs::Fs;
use heliofs_vfs::read::extents::{ExtentMap, Part, Source};
use meta_client::ClientError;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::{Error, Object, Objects, SILENCE_MAX, SMALL_BYTES};

/// Bytes that are read at once, and how many such reads are ahead of the reader.
const PIECE_BYTES: u64 = 4 << 20;
const AHEAD: usize = 3;

/// Extents per further question.
const EXTENTS: u32 = 1024;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The pages of a piece, or the error that ends the answer.
type Piece = Result<Vec<Bytes>, Error>;

impl Objects {
    /// The bytes of `range`, which lies within the object. They are those of the content that was found, or an error ends them.
    ///
    /// Errors: `Busy`; `Unavailable` if not even the first bytes can be read, while the client can still be told so.
    pub async fn read(
        &self,
        object: Object,
        range: Range<u64>,
    ) -> Result<impl Stream<Item = Result<Bytes, Error>> + Send + Sync + use<>, Error> {
        let turn = match range.end - range.start > SMALL_BYTES {
            true => Some(self.turn().await?),
            false => None,
        };
        let (sender, mut receiver) = mpsc::channel(1);
        let reader = Reader {
            fs: Arc::clone(&self.fs),
            attr: object.attr,
            left: range,
            sender,
        };
        tokio::spawn(reader.run(object.extents, turn));
        let first = receiver.recv().await.transpose()?;
        let pieces = stream::iter(first.map(Ok)).chain(ReceiverStream::new(receiver));
        Ok(pieces
            .map_ok(|pages| stream::iter(pages).map(Ok))
            .try_flatten())
    }
}

struct Reader {
    fs: Arc<Fs>,
    attr: v1::Attr,
    /// Not sent yet.
    left: Range<u64>,
    sender: mpsc::Sender<Piece>,
}

/// Why not all was sent.
enum Stop {
    /// The client is gone.
    Unwanted,
    /// The bucket failed.
    Store(StoreError),
    Other(Error),
}

impl<E: Into<Error>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Other(error.into())
    }
}

impl Reader {
    async fn run(mut self, known: v1::ExtentPage, turn: Option<OwnedSemaphorePermit>) {
        let error = match self.hold_and_read(known).await {
            Ok(()) | Err(Stop::Unwanted) => return,
            Err(Stop::Store(error)) => Error::Unavailable(error.to_string()),
            Err(Stop::Other(error)) => error,
        };
        drop(turn);
        tracing::warn!(ino = self.attr.ino, %error, "an object was not read to its end");
        // The client may be gone.
        self.sender.send(Err(error)).await.ok();
    }

    /// Keeps the file open unless it is read in one go: a client may take longer than a replaced file's data stays.
    async fn hold_and_read(&mut self, known: v1::ExtentPage) -> Result<(), Stop> {
        let is_short = self.left.end - self.left.start <= PIECE_BYTES * AHEAD as u64;
        if is_short && known.complete_to >= self.left.end {
            return self.read(known).await;
        }
        let (session, ino) = (self.fs.session(), Ino(self.attr.ino));
        session.open(ino, 0, false).await.map_err(changed)?;
        let outcome = self.read(known).await;
        session.release(ino);
        outcome
    }

    async fn read(&mut self, mut page: v1::ExtentPage) -> Result<(), Stop> {
        let (mut from, mut missed_at) = (0, None);
        loop {
            match self.send(&page, from).await {
                Err(Stop::Store(error))
                    if error.kind().may_have_moved() && missed_at != Some(self.left.start) =>
                {
                    missed_at = Some(self.left.start);
                }
                sent => sent?,
            }
            if self.left.is_empty() {
                return Ok(());
            }
            from = self.left.start;
            let (session, ino) = (self.fs.session(), Ino(self.attr.ino));
            let asked = session.get_extents(ino, from, self.left.end - from, EXTENTS);
            (page, _) = asked.await.map_err(changed)?;
            let is_same = page
                .attr
                .is_some_and(|attr| attr.data_seq == self.attr.data_seq);
            if !is_same || page.complete_to <= from {
                return Err(changed(ClientError::Verdict(FsError::Changed)).into());
            }
            self.fs.store().note_elsewhere(&page.elsewhere);
        }
    }

    /// Sends as much as the extents cover, which are complete from `from` on.
    async fn send(&mut self, page: &v1::ExtentPage, from: u64) -> Result<(), Stop> {
        let range = self.left.start..page.complete_to.min(self.left.end);
        if range.is_empty() {
            return Ok(());
        }
        let mut map = ExtentMap::default();
        map.insert_page(from..page.complete_to, &page.extents);
        let parts = map
            .plan(range)
            .map_err(|at| Error::Failed(format!("no extent is known for offset {at}")))?;
        let fs = &self.fs;
        let fetch = |part: Part| async move {
            match part.source {
                Source::Inline(bytes) => Ok(vec![bytes]),
                Source::Hole => Ok(vec![Bytes::from_static(&ZEROS[..part.length as usize])]),
                Source::Frame(range) if part.length > SMALL_BYTES => {
                    fs.store().read_once(range).await
                }
                Source::Frame(range) => Ok(vec![fs.store().read(range).await?]),
            }
        };
        let mut pieces = stream::iter(parts.into_iter().flat_map(pieces))
            .map(fetch)
            .buffered(AHEAD);
        while let Some(pages) = pieces.next().await {
            let pages = pages.map_err(Stop::Store)?;
            self.left.start += pages.iter().map(|page| page.len() as u64).sum::<u64>();
            match self.sender.send_timeout(Ok(pages), SILENCE_MAX).await {
                Ok(()) => {}
                Err(SendTimeoutError::Closed(_)) => return Err(Stop::Unwanted),
                Err(SendTimeoutError::Timeout(_)) => {
                    return Err(Error::Broken("the client stopped reading".to_owned()).into());
                }
            }
        }
        Ok(())
    }
}

/// A file that is gone was replaced, perhaps: its key is not said to be missing.
fn changed(error: ClientError) -> Error {
    match error {
        ClientError::Verdict(FsError::Stale | FsError::NotFound | FsError::Changed) => {
            Error::Unavailable("the object changed during the read".to_owned())
        }
        error => error.into(),
    }
}

/// Cuts a part into pieces of which several fit into memory.
fn pieces(part: Part) -> impl Iterator<Item = Part> {
    let most = match part.source {
        Source::Hole => ZEROS.len() as u64,
        Source::Frame(_) | Source::Inline(_) => PIECE_BYTES,
    };
    (0..part.length.div_ceil(most)).map(move |index| {
        let skip = index * most;
        let length = most.min(part.length - skip);
        let source = match &part.source {
            Source::Hole => Source::Hole,
            Source::Inline(bytes) => {
                Source::Inline(bytes.slice(skip as usize..(skip + length) as usize))
            }
            Source::Frame(frame) => Source::Frame(FrameRange {
                offset: frame.offset + skip as u32,
                length: length as u32,
                ..*frame
            }),
        };
        Part {
            offset: part.offset + skip,
            length,
            source,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_the_whole() {
        let part = Part {
            offset: 7,
            length: PIECE_BYTES * 2 + 1,
            source: Source::Hole,
        };
        let pieces: Vec<Part> = pieces(part).collect();
        assert!(
            pieces
                .windows(2)
                .all(|two| two[0].offset + two[0].length == two[1].offset)
        );
        let length: u64 = pieces.iter().map(|piece| piece.length).sum();
        assert_eq!((pieces[0].offset, length), (7, PIECE_BYTES * 2 + 1));
    }
}
