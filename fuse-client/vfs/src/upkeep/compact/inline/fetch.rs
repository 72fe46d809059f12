//! Lists and reads the inline data that has to move, also from a leader of 0.2.0.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::inline::FILES_PER_QUERY;
use heliofs_proto::v1::{self, maintain::Ask, maintained::Answer};
use meta_client::{ClientError, Session};

use crate::upkeep::compact::CompactError;

/// Requests with small responses that are in flight at once.
const REQUESTS: usize = 8;

/// A listing of the volume ends after this many files, which bounds its memory.
const LISTED_MAX: usize = 64 * FILES_PER_QUERY;

/// The extents of one response, which were all read at one position.
pub(super) type Page = Vec<v1::PlacedExtent>;

/// Files that have inline data to move.
pub(crate) struct Listing {
    pub(crate) files: Vec<v1::InlineFile>,
    /// If the cluster is still in this epoch at the move, all data was read in it.
    pub(super) epoch: u32,
    /// Where a listing of the volume continues; 0 at its end.
    pub(super) next_ino: u64,
    /// The leader knows only `FindInline`.
    is_legacy: bool,
}

impl Listing {
    /// Lists those of `inos` that have something to move.
    pub(crate) async fn of_files(session: &Session, inos: &[u64]) -> Result<Self, CompactError> {
        let chunks = inos.chunks(FILES_PER_QUERY);
        let requests: Vec<_> = chunks.map(|it| list(session, it.to_vec(), 0)).collect();
        let pages = stream::iter(requests).buffered(REQUESTS);
        match pages.try_collect().await {
            Ok(pages) => Ok(Self::of_pages(pages)),
            Err(error) if is_unknown_request(&error) => {
                Self::legacy(session, find_each(session, inos).await?).await
            }
            Err(error) => Err(error),
        }
    }

    /// Lists the volume's files from `from_ino` on.
    pub(super) async fn of_volume(
        session: &Session,
        mut from_ino: u64,
    ) -> Result<Self, CompactError> {
        let mut pages = Vec::new();
        loop {
            let page = match list(session, Vec::new(), from_ino).await {
                Err(error) if is_unknown_request(&error) => {
                    return Self::legacy(session, find(session, 0, true).await?).await;
                }
                page => page?,
            };
            from_ino = page.next_ino;
            pages.push(page);
            if from_ino == 0 || pages.len() * FILES_PER_QUERY >= LISTED_MAX {
                return Ok(Self::of_pages(pages));
            }
        }
    }

    fn of_pages(pages: Vec<v1::InlineFiles>) -> Self {
        Self {
            epoch: pages.first().map_or(0, |page| page.epoch),
            next_ino: pages.last().map_or(0, |page| page.next_ino),
            files: pages.into_iter().flat_map(|page| page.files).collect(),
            is_legacy: false,
        }
    }

    async fn legacy(session: &Session, pages: Vec<Page>) -> Result<Self, CompactError> {
        let mut files = BTreeMap::<u64, v1::InlineFile>::new();
        for placed in pages.into_iter().flatten() {
            let file = files.entry(placed.ino).or_default();
            file.ino = placed.ino;
            file.bytes += placed.extent.map_or(0, |it| it.inline_charge());
        }
        Ok(Self {
            epoch: session.get_attr(Ino::ROOT).await?.1.epoch.0,
            files: files.into_values().collect(),
            next_ino: 0,
            is_legacy: true,
        })
    }

    /// Reads the data of at most [`FILES_PER_QUERY`] of the files, in their order.
    pub(super) async fn read(
        &self,
        session: &Session,
        files: &[v1::InlineFile],
    ) -> Result<Vec<Page>, CompactError> {
        let inos: Vec<u64> = files.iter().map(|file| file.ino).collect();
        if self.is_legacy {
            return find_each(session, &inos).await;
        }
        let (mut ask, mut pages) = (v1::ReadInline { inos, offset: 0 }, Vec::new());
        loop {
            let Answer::Inline(page) = session.maintain(Ask::ReadInline(ask.clone())).await? else {
                return Err(CompactError::Answer);
            };
            pages.push(page.extents);
            if page.end {
                return Ok(pages);
            }
            let next = ask.inos.iter().position(|ino| *ino == page.next_ino);
            ask.inos.drain(..next.ok_or(CompactError::Answer)?);
            ask.offset = page.next_offset;
        }
    }
}

/// How a leader of 0.2.0 rejects a request that it does not know, without and with a directory token.
fn is_unknown_request(error: &CompactError) -> bool {
    matches!(
        error,
        CompactError::Meta(ClientError::Verdict(
            FsError::Invalid | FsError::NotPermitted
        ))
    )
}

async fn list(
    session: &Session,
    inos: Vec<u64>,
    from_ino: u64,
) -> Result<v1::InlineFiles, CompactError> {
    let ask = Ask::ListInline(v1::ListInline { inos, from_ino });
    match session.maintain(ask).await? {
        Answer::InlineFiles(page) => Ok(page),
        _ => Err(CompactError::Answer),
    }
}

async fn find_each(session: &Session, inos: &[u64]) -> Result<Vec<Page>, CompactError> {
    let requests: Vec<_> = inos.iter().map(|ino| find(session, *ino, false)).collect();
    stream::iter(requests).buffered(REQUESTS).try_concat().await
}

async fn find(session: &Session, ino: u64, all_files: bool) -> Result<Vec<Page>, CompactError> {
    let mut ask = v1::FindInline {
        ino,
        offset: 0,
        all_files,
    };
    let mut pages = Vec::new();
    loop {
        let Answer::Inline(page) = session.maintain(Ask::FindInline(ask)).await? else {
            return Err(CompactError::Answer);
        };
        pages.push(page.extents);
        if page.end {
            return Ok(pages);
        }
        (ask.ino, ask.offset) = (page.next_ino, page.next_offset);
    }
}
