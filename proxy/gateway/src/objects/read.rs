//! An object's bytes: the metadata says where they lie, and they come from the nearest copy.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use blockstore::{FrameRange, StoreError};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FsError};
use heliofs_vfs::Fs;
use heliofs_vfs::read::extents::{ExtentMap, Part, Source};
use meta_client::ClientError;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::budget::{Budget, FREE_BYTES, Lease, PATIENCE};
use super::{Error, Object, Objects, SILENCE_MAX, SMALL_BYTES};

/// Bytes that are read at once, and how many such reads are ahead of the reader.
const PIECE_BYTES: u64 = 4 << 20;
const AHEAD: usize = 3;

/// What is read at once for a slow client while memory is short, and what is handed to a
/// connection at once.
const LEAN_BYTES: u64 = 128 << 10;

/// Extents per further question.
const EXTENTS: u32 = 1024;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// A page whose memory stays leased until the connection has sent it.
struct Leased {
    page: Bytes,
    _lease: Arc<Lease>,
}

impl AsRef<[u8]> for Leased {
    fn as_ref(&self) -> &[u8] {
        &self.page
    }
}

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
        let (sender, mut receiver) = mpsc::channel(2);
        let reader = Reader {
            fs: Arc::clone(&self.fs),
            attr: object.attr,
            left: range,
            sender,
            budget: Arc::clone(&self.budget),
            is_slow: false,
            is_open: false,
        };
        tokio::spawn(reader.run(object.extents, turn));
        let first = receiver.recv().await.transpose()?;
        Ok(stream::iter(first.map(Ok)).chain(ReceiverStream::new(receiver)))
    }
}

struct Reader {
    fs: Arc<Fs>,
    attr: v1::Attr,
    /// Not sent yet.
    left: Range<u64>,
    sender: mpsc::Sender<Result<Bytes, Error>>,
    budget: Arc<Budget>,
    /// The client has kept memory from other requests.
    is_slow: bool,
    is_open: bool,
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
        if !is_short || known.complete_to < self.left.end {
            self.open().await?;
        }
        let outcome = self.read(known).await;
        if self.is_open {
            self.fs.session().release(Ino(self.attr.ino));
        }
        outcome
    }

    async fn open(&mut self) -> Result<(), Error> {
        if !self.is_open {
            let (session, ino) = (self.fs.session(), Ino(self.attr.ino));
            session.open(ino, 0, false).await.map_err(changed)?;
            self.is_open = true;
        }
        Ok(())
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
                Ok(()) if self.left.start < page.complete_to.min(self.left.end) => continue,
                sent => sent?,
            }
            if self.left.is_empty() {
                return Ok(());
            }
            from = self.left.start;
            let (session, ino) = (self.fs.session(), Ino(self.attr.ino));
            let asked = session.get_extents(ino, from, self.left.end - from, EXTENTS);
            (page, _) = asked.await.map_err(changed)?;
            if page.complete_to <= from || !is_unchanged(&self.attr, &page, &self.left) {
                return Err(changed(ClientError::Verdict(FsError::Changed)).into());
            }
            self.fs.store().note_elsewhere(&page.elsewhere);
        }
    }

    /// Sends as much as the extents cover, which are complete from `from` on. It returns earlier
    /// to change the size of its buffers.
    async fn send(&mut self, page: &v1::ExtentPage, from: u64) -> Result<(), Stop> {
        let range = self.left.start..page.complete_to.min(self.left.end);
        if range.is_empty() {
            return Ok(());
        }
        let extents = decrypted(&self.fs, page, &range).map_err(Stop::Store)?;
        let mut map = ExtentMap::default();
        map.insert_page(from..page.complete_to, &extents);
        let parts = map
            .plan(range)
            .map_err(|at| Error::Failed(format!("no extent is known for offset {at}")))?;
        if self.is_slow {
            // Nothing is read for a client that takes nothing.
            self.wait_for_client(None).await?;
        }
        let is_lean = self.is_slow && self.budget.is_tight();
        let (most, ahead) = match is_lean {
            true => (LEAN_BYTES, 1),
            false => (PIECE_BYTES, AHEAD),
        };
        let (fs, budget) = (Arc::clone(&self.fs), Arc::clone(&self.budget));
        let parts = parts.into_iter().flat_map(move |part| pieces(part, most));
        let mut pieces = stream::iter(parts)
            .map(|part| fetch(&fs, &budget, part))
            .buffered(ahead);
        while let Some(piece) = pieces.next().await {
            let (pages, lease) = piece?;
            let lease = lease.filter(|_| !is_lean).map(Arc::new);
            let mut since = (!is_lean).then(Instant::now);
            for mut page in pages {
                while !page.is_empty() {
                    if !self.wait_for_client(since).await? {
                        if self.open().await.is_ok() {
                            self.is_slow = true;
                            return Ok(());
                        }
                        // The file is gone, so what is dropped now might not be there later.
                        since = None;
                        continue;
                    }
                    let page = page.split_to(page.len().min(LEAN_BYTES as usize));
                    self.left.start += page.len() as u64;
                    let page = match lease.clone() {
                        // The page is a slice of the piece, and would keep all of it alive.
                        Some(_) if self.budget.is_tight() => Bytes::copy_from_slice(&page),
                        Some(lease) => Bytes::from_owner(Leased {
                            page,
                            _lease: lease,
                        }),
                        None => page,
                    };
                    self.sender
                        .send(Ok(page))
                        .await
                        .map_err(|_| Stop::Unwanted)?;
                }
            }
            if is_lean && !self.budget.is_tight() {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Waits until the client can take a page. `false`: the buffers that it has had `since` then
    /// must go to other requests.
    async fn wait_for_client(&self, since: Option<Instant>) -> Result<bool, Stop> {
        let began = Instant::now();
        loop {
            if since.is_some_and(|it| it.elapsed() > PATIENCE) && self.budget.is_contended() {
                return Ok(false);
            }
            match timeout(PATIENCE / 4, self.sender.reserve()).await {
                Ok(Ok(_)) => return Ok(true),
                Ok(Err(_)) => return Err(Stop::Unwanted),
                Err(_) if began.elapsed() < SILENCE_MAX => {}
                Err(_) => {
                    return Err(Error::Broken("the client stopped reading".to_owned()).into());
                }
            }
        }
    }
}

/// The extents of `page` that overlap `range`, with their inline data in plaintext.
fn decrypted(
    fs: &Fs,
    page: &v1::ExtentPage,
    range: &Range<u64>,
) -> Result<Vec<v1::Extent>, StoreError> {
    let store = fs.store();
    page.extents
        .iter()
        .filter(|it| it.offset < range.end && range.start < it.offset.saturating_add(it.length))
        .map(|it| store.decrypt_inline(it.clone()))
        .collect()
}

/// The pages of a piece, and their memory.
async fn fetch(fs: &Fs, budget: &Budget, part: Part) -> Result<(Vec<Bytes>, Option<Lease>), Stop> {
    fs.metrics().read_bytes.inc_by(part.length);
    let range = match part.source {
        Source::Inline(bytes) => return Ok((vec![bytes], None)),
        Source::Hole => {
            return Ok((
                vec![Bytes::from_static(&ZEROS[..part.length as usize])],
                None,
            ));
        }
        Source::Frame(range) => range,
    };
    let lease = match part.length > FREE_BYTES {
        true => Some(budget.lease(part.length).await?),
        false => None,
    };
    let pages = match part.length > SMALL_BYTES {
        true => fs.store().read_once(range).await,
        false => fs.store().read(range).await.map(|bytes| vec![bytes]),
    };
    Ok((pages.map_err(Stop::Store)?, lease))
}

/// Whether the bytes of `left` that a page covers are still those of the file that was `found`.
/// They are if it was only appended to, or changed elsewhere.
fn is_unchanged(found: &v1::Attr, page: &v1::ExtentPage, left: &Range<u64>) -> bool {
    if page.attr.is_some_and(|now| now.data_seq == found.data_seq) {
        return true;
    }
    // A hole does not tell when it was made, so old extents must cover everything.
    let (mut at, end) = (left.start, left.end.min(page.complete_to));
    for extent in page.extents.iter().filter(|extent| extent.offset < end) {
        if extent.offset > at || extent.seq > found.data_seq {
            return false;
        }
        at = at.max(extent.offset + extent.length);
    }
    at >= end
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
fn pieces(part: Part, most: u64) -> impl Iterator<Item = Part> {
    let most = match part.source {
        Source::Hole => ZEROS.len() as u64,
        Source::Frame(_) | Source::Inline(_) => most,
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
    fn a_download_survives_appends_but_no_change_of_its_bytes() {
        let attr = |data_seq| v1::Attr {
            data_seq,
            ..v1::Attr::default()
        };
        let survives = |extents: &[(u64, u64, u64)]| {
            let extent = |&(offset, length, seq)| v1::Extent {
                offset,
                length,
                seq,
                ..v1::Extent::default()
            };
            let page = v1::ExtentPage {
                attr: Some(attr(9)),
                extents: extents.iter().map(extent).collect(),
                complete_to: u64::MAX,
                ..v1::ExtentPage::default()
            };
            is_unchanged(&attr(5), &page, &(10..30))
        };
        assert!(survives(&[(0, 20, 4), (20, 10, 5), (30, 5, 9)]));
        assert!(!survives(&[(0, 20, 4), (20, 10, 9)]), "overwritten");
        assert!(!survives(&[(0, 15, 4), (20, 10, 5)]), "a hole was punched");
        assert!(!survives(&[(0, 20, 4)]), "truncated");
    }

    #[test]
    fn pieces_are_the_whole() {
        let part = Part {
            offset: 7,
            length: PIECE_BYTES * 2 + 1,
            source: Source::Hole,
        };
        let pieces: Vec<Part> = pieces(part, PIECE_BYTES).collect();
        assert!(
            pieces
                .windows(2)
                .all(|two| two[0].offset + two[0].length == two[1].offset)
        );
        let length: u64 = pieces.iter().map(|piece| piece.length).sum();
        assert_eq!((pieces[0].offset, length), (7, PIECE_BYTES * 2 + 1));
    }
}
