//! Where a copy reads its originals: in a view that the leader has pinned, or as they are now.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::maintain::Ask;
use heliofs_proto::v1::maintained::Answer;
use heliofs_proto::v1::read_view::Read;
use heliofs_proto::v1::viewed::Body;
use heliofs_proto::v1::{self, Attr, FsError};
use heliofs_sdk::internal::VolumePath;
use meta_client::{ClientError, Session};

use crate::volume::unstored;

/// Entries and extents in one response.
const ENTRIES: u32 = 1024;
const EXTENTS: u32 = 4096;

type Result<T> = std::result::Result<T, ClientError>;

/// See the module.
pub(crate) struct Source<'a> {
    pub(super) session: &'a Session,
    view: Option<View>,
    is_lost: AtomicBool,
}

#[derive(Clone, Copy)]
struct View {
    /// The unnamed file that keeps the view's segments. Closing it ends the view.
    keeper: u64,
    seq: u64,
}

/// Reads from the view if there is one, and otherwise evaluates `$now`.
macro_rules! read {
    ($source:expr, $read:expr, $body:ident, $now:expr) => {
        match $source.view {
            Some(view) => match $source.read(view, $read).await? {
                Body::$body(found) => found,
                _ => return Err(unexpected()),
            },
            None => $now,
        }
    };
}

pub(super) fn unexpected() -> ClientError {
    ClientError::Invalid("the cluster sent an unexpected response".to_owned())
}

impl<'a> Source<'a> {
    /// The volume as it is at each read.
    pub(super) fn live(session: &'a Session) -> Self {
        Self {
            session,
            view: None,
            is_lost: AtomicBool::new(false),
        }
    }

    /// The volume as it is now, if its `feature_version` and the session's token allow that. `top`
    /// is the inode that will be copied. Returns `None` if the leader has changed meanwhile.
    pub(super) async fn pinned(
        session: &'a Session,
        feature_version: u32,
        top: u64,
        say: impl Fn(String),
    ) -> heliofs_sdk::Result<Option<Self>> {
        if feature_version < Feature::PinnedViews.version() || session.welcome().directory != 0 {
            return Ok(Some(Self::live(session)));
        }
        let caller = v1::Caller {
            pid: std::process::id(),
            snapshot: true,
            ..v1::Caller::default()
        };
        let create = v1::Create {
            parent: Ino::ROOT.0,
            kind: v1::FileKind::File as i32,
            exclusive: true,
            unnamed: true,
            keeps_segments: true,
            ..v1::Create::default()
        };
        let created = session.create_open(caller, create).await?;
        let keeper = created.attr.ok_or_else(unexpected)?.ino;
        // From here on, an error closes the keeper.
        let mut source = Self::live(session);
        let view = source.view.insert(View { keeper, seq: 0 });
        unstored::pause_staging(session, (top, keeper), say).await?;
        let pin = Ask::PinView(v1::PinView {
            ino: keeper,
            ends_pause: true,
        });
        match session.maintain(pin).await {
            Ok(Answer::Pinned(position)) => view.seq = position.seq,
            Ok(_) => return Err(unexpected().into()),
            Err(ClientError::Verdict(FsError::Changed)) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
        Ok(Some(source))
    }

    /// The file that keeps the view's segments, for as long as this copy runs.
    pub(super) fn keeper(&self) -> Option<u64> {
        self.view.map(|view| view.keeper)
    }

    /// The position of the view.
    pub(super) fn seq(&self) -> Option<u64> {
        self.view.map(|view| view.seq)
    }

    /// Whether the view has ended early, as it does with its leader.
    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    pub(super) fn note_lost(&self) {
        self.is_lost.store(true, Ordering::Relaxed);
    }

    async fn read(&self, View { keeper, seq }: View, read: Read) -> Result<Body> {
        let ask = Ask::ReadView(v1::ReadView {
            ino: keeper,
            seq,
            read: Some(read),
        });
        let answer = self.session.maintain(ask).await;
        if matches!(answer, Err(ClientError::Verdict(FsError::Changed))) {
            self.note_lost();
        }
        match answer? {
            Answer::Viewed(v1::Viewed { body: Some(body) }) => Ok(body),
            _ => Err(unexpected()),
        }
    }

    /// The root, and each component of `path` up to the first that is missing.
    pub(super) async fn walk(&self, path: &VolumePath) -> Result<Vec<Attr>> {
        let path = path.to_bytes();
        let reply = read!(self, Read::Walk(v1::Walk { path }), Walk, {
            let (attrs, _) = self.session.walk(path).await?;
            v1::WalkReply { attrs }
        });
        Ok(reply.attrs)
    }

    /// The attributes of an inode that still has a name.
    pub(super) async fn attr(&self, ino: u64) -> Result<Option<Attr>> {
        let attr = async {
            let read = Read::GetAttr(v1::GetAttr { ino });
            Ok(read!(
                self,
                read,
                Attr,
                self.session.get_attr(Ino(ino)).await?.0
            ))
        };
        match attr.await {
            Ok(attr) => Ok((attr.nlink > 0).then_some(attr)),
            Err(ClientError::Verdict(FsError::Stale)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The entries after a cookie, with their attributes if `plus`.
    pub(super) async fn read_dir(&self, ino: u64, after: u64, plus: bool) -> Result<v1::DirPage> {
        let read = Read::ReadDir(v1::ReadDir {
            ino,
            after,
            entries_max: ENTRIES,
            plus,
            ..v1::ReadDir::default()
        });
        Ok(read!(self, read, DirPage, {
            let listing = self.session.read_dir(Ino(ino), after, ENTRIES, plus);
            listing.await?.0
        }))
    }

    pub(super) async fn read_link(&self, ino: u64) -> Result<Bytes> {
        let read = Read::ReadLink(v1::ReadLink { ino });
        Ok(read!(
            self,
            read,
            Bytes,
            self.session.read_link(Ino(ino)).await?
        ))
    }

    pub(super) async fn xattr_names(&self, ino: u64) -> Result<Vec<Bytes>> {
        let list = read!(self, Read::ListXattr(v1::ListXattr { ino }), Names, {
            let (names, _) = self.session.list_xattr(Ino(ino)).await?;
            v1::NameList { names }
        });
        Ok(list.names)
    }

    pub(crate) async fn xattr(&self, ino: u64, name: Bytes) -> Result<Option<Bytes>> {
        let value = async {
            Ok(read!(
                self,
                Read::GetXattr(v1::GetXattr { ino, name }),
                Bytes,
                { self.session.get_xattr(Ino(ino), name).await?.0 }
            ))
        };
        match value.await {
            Err(ClientError::Verdict(FsError::NoAttribute)) => Ok(None),
            other => other.map(Some),
        }
    }

    /// The extents from `offset` on.
    pub(super) async fn extents(&self, ino: u64, offset: u64) -> Result<v1::ExtentPage> {
        let length = u64::MAX - offset;
        let read = Read::GetExtents(v1::GetExtents {
            ino,
            offset,
            length,
            extents_max: EXTENTS,
            ..v1::GetExtents::default()
        });
        Ok(read!(self, read, Extents, {
            let page = self.session.get_extents(Ino(ino), offset, length, EXTENTS);
            page.await?.0
        }))
    }
}

impl Drop for Source<'_> {
    fn drop(&mut self) {
        if let Some(view) = self.view {
            self.session.release(Ino(view.keeper));
        }
    }
}
