//! The requests of an audit. Each result comes with the position at which it was read.

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::limits::SYMLINK_BYTES_MAX;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, Attr, FileKind, FsError, request, response};
use heliofs_sdk::{Error, Result};
use meta_client::{ChangelogItem, ClientError, ClusterError, Session, position_of};

use super::moves::Place;
use crate::volume::clone::cloner::ENTRIES;

/// The response, unless its subject does not exist, and in either case its position.
pub(super) type Answer = (Option<response::Body>, u64);

/// Commands with their positions, in order and without gaps.
pub(super) type Changelog = BoxStream<'static, Result<(Position, Option<Op>), ClusterError>>;

/// A volume that others may be changing.
pub(super) trait Reader: Sync {
    fn ask(&self, ask: request::Body) -> BoxFuture<'_, Result<Answer>>;

    /// The commands that have been committed since `after`, including the rejected ones.
    fn changelog(&self, after: Position) -> Changelog;
}

impl Reader for Session {
    fn ask(&self, ask: request::Body) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(async move {
            let response = self.call(ask).await?;
            let seq = position_of(&response).seq;
            match response.error() {
                FsError::None if response.body.is_none() => {
                    Err(Error::new("the cluster sent an unexpected response"))
                }
                FsError::None => Ok((response.body, seq)),
                FsError::NotFound
                | FsError::Stale
                | FsError::NotDirectory
                | FsError::NameTooLong => Ok((None, seq)),
                error => Err(ClientError::Verdict(error).into()),
            }
        })
    }

    fn changelog(&self, after: Position) -> Changelog {
        if self.welcome().directory != 0 {
            let why = "a directory token is not shown every move".to_owned();
            return Box::pin(stream::iter([Err(ClusterError::Denied(why))]));
        }
        let region = self.region();
        let log = region.cluster.follow(&region.volume, after, false);
        Box::pin(stream::try_unfold(log, |mut log| async move {
            while let Some(item) = log.next().await? {
                if let ChangelogItem::Entry(entry) = item {
                    let op = entry.command.and_then(|it| it.op);
                    return Ok(Some(((log.position(), op), log)));
                }
            }
            Ok(None)
        }))
    }
}

pub(super) struct Entry {
    cookie: u64,
    pub(super) ino: u64,
    pub(super) kind: FileKind,
    pub(super) name: Bytes,
}

#[derive(Default)]
pub(super) struct Listing {
    pub(super) directory: u64,
    pub(super) entries: Vec<Entry>,
    /// The position of the last page.
    pub(super) seq: u64,
    /// The directory's change time at that position, unless it had been removed.
    pub(super) ctime: Option<i64>,
}

/// A directory that has been removed is empty.
pub(super) async fn list(reader: &dyn Reader, directory: u64) -> Result<Listing> {
    let mut listing = Listing {
        directory,
        ..Listing::default()
    };
    loop {
        let after = listing.entries.last().map_or(0, |it| it.cookie);
        let ask = request::Body::ReadDir(v1::ReadDir {
            ino: directory,
            after,
            entries_max: ENTRIES,
            ..v1::ReadDir::default()
        });
        let (body, seq) = reader.ask(ask).await?;
        listing.seq = seq;
        let Some(response::Body::DirPage(page)) = body else {
            listing.ctime = None;
            return Ok(listing);
        };
        listing.ctime = page.dir.filter(|it| it.nlink > 0).map(|it| it.ctime);
        listing.entries.extend(page.entries.iter().map(|it| Entry {
            cookie: it.cookie,
            ino: it.ino,
            kind: it.kind(),
            name: it.name.clone(),
        }));
        if page.end || page.entries.is_empty() {
            return Ok(listing);
        }
    }
}

pub(super) struct Lookup {
    pub(super) place: Place,
    pub(super) attr: Option<Attr>,
    pub(super) seq: u64,
}

pub(super) async fn look_up(reader: &dyn Reader, place: Place) -> Result<Lookup> {
    let ask = request::Body::Lookup(v1::Lookup {
        parent: place.directory,
        name: Bytes::copy_from_slice(&place.name),
    });
    let (body, seq) = reader.ask(ask).await?;
    let attr = attr_in(body);
    Ok(Lookup { place, attr, seq })
}

pub(super) async fn get_attr(reader: &dyn Reader, ino: u64) -> Result<Option<Attr>> {
    let (body, _) = reader
        .ask(request::Body::GetAttr(v1::GetAttr { ino }))
        .await?;
    Ok(attr_in(body))
}

fn attr_in(body: Option<response::Body>) -> Option<Attr> {
    match body {
        Some(response::Body::Attr(attr)) => Some(attr),
        _ => None,
    }
}

/// The names from the root to a directory, or `None` if a move got in the way. Unlike
/// [`Session::path_of`], it preserves names that are not UTF-8.
pub(super) async fn path_of(
    reader: &dyn Reader,
    mut directory: u64,
) -> Result<Option<Vec<Vec<u8>>>> {
    let mut path = Vec::new();
    // No longer path can be resolved, and moves could lead this loop in a circle.
    for _ in 0..SYMLINK_BYTES_MAX / 2 {
        if directory == Ino::ROOT.0 {
            path.reverse();
            return Ok(Some(path));
        }
        let Some(attr) = get_attr(reader, directory).await? else {
            break;
        };
        let siblings = list(reader, attr.parent).await?.entries;
        let Some(entry) = siblings.iter().find(|it| it.ino == directory) else {
            break;
        };
        path.push(entry.name.to_vec());
        directory = attr.parent;
    }
    Ok(None)
}

/// The root and the inodes on a path from it, as far as the path exists, all at one position.
pub(super) async fn walk(reader: &dyn Reader, path: &[Vec<u8>]) -> Result<(Vec<Attr>, u64)> {
    let path = path.join(&b'/').into();
    match reader.ask(request::Body::Walk(v1::Walk { path })).await? {
        (Some(response::Body::Walk(reply)), seq) => Ok((reply.attrs, seq)),
        // The root always exists.
        _ => Err(ClientError::Verdict(FsError::NameTooLong).into()),
    }
}
