//! Sets, reads and removes the quotas of directories, users and groups.

use std::fmt;
use std::path::Path;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{
    self, FileKind, FsError, ListQuotas, Quota, QuotaKind, QuotaRemove, QuotaSet, command::Op,
    maintain::Ask, maintained::Answer,
};
use heliofs_sdk::internal::{Target, VolumePath};
use heliofs_sdk::{Error, Result};
use meta_client::{ClientError, Session};
use meta_core::limits::QUOTA_DEPTH_MAX;
use serde::{Serialize, Serializer};

use super::paths;

/// Quotas per request.
const PAGE: u32 = 1000;

/// What a quota applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Subject {
    /// The tree at this path, which starts at the volume's root.
    Directory(String),
    /// The files of the user with this ID.
    User(u32),
    /// The files of the group with this ID.
    Group(u32),
    /// A deleted directory, by its inode. Files with hard links elsewhere may still be charged to it.
    RemovedDirectory(u64),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => match VolumePath::parse(path) {
                Ok(path) => path.fmt(f),
                // Only the volume can tell where `..` leads.
                Err(_) => Path::new("/").join(path).display().fmt(f),
            },
            Self::User(uid) => write!(f, "user {uid}"),
            Self::Group(gid) => write!(f, "group {gid}"),
            Self::RemovedDirectory(ino) => write!(f, "removed directory {ino}"),
        }
    }
}

/// The limits to set. `None` leaves a limit unchanged, and 0 means unlimited.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Limits {
    /// The limit on stored bytes.
    pub capacity_bytes: Option<u64>,
    /// The limit on the number of inodes.
    pub inodes: Option<u64>,
}

/// A quota and its usage.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct QuotaInfo {
    /// The subject, as [`Subject`] displays it.
    pub name: String,
    /// The kind of subject.
    pub kind: Kind,
    /// The directory's inode, or the ID of the user or group.
    pub id: u64,
    /// The limit on stored bytes. 0 means unlimited.
    pub capacity: u64,
    /// The limit on the number of inodes. 0 means unlimited.
    pub inodes: u64,
    /// The stored bytes that are charged to it.
    pub used_bytes: u64,
    /// The inodes that are charged to it.
    pub used_inodes: u64,
    /// Whether the usage is complete.
    pub state: State,
}

/// The kind of subject that a quota has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Kind {
    /// A directory tree.
    Directory,
    /// A user.
    User,
    /// A group.
    Group,
}

/// How far the background work on a quota has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// Existing files are still being counted, so the usage is too low.
    Counting,
    /// The usage is complete.
    Ready,
    /// The quota was removed, and its files are being released from it.
    BeingRemoved,
    /// The quota was removed.
    Removed,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Counting => "counting",
            Self::Ready => "ready",
            Self::BeingRemoved => "being removed",
            Self::Removed => "removed",
        })
    }
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl QuotaInfo {
    fn new(quota: &Quota, name: String) -> Self {
        Self {
            name,
            kind: match quota.kind() {
                QuotaKind::User => Kind::User,
                QuotaKind::Group => Kind::Group,
                QuotaKind::Directory | QuotaKind::Unspecified => Kind::Directory,
            },
            id: quota.id,
            capacity: quota.bytes_max,
            inodes: quota.inodes_max,
            used_bytes: quota.used_bytes,
            used_inodes: quota.used_inodes,
            state: match (quota.counting, quota.removed) {
                (true, false) => State::Counting,
                (true, true) => State::BeingRemoved,
                (false, true) => State::Removed,
                (false, false) => State::Ready,
            },
        }
    }
}

/// Sets or changes a quota and returns it, or `None` if it has no limits afterwards.
///
/// # Errors
///
/// Fails without an admin token, on a mirror, for a path that is the root or not a directory, and
/// if too many quotas would be nested.
pub async fn set(target: &Target, subject: &Subject, limits: Limits) -> Result<Option<QuotaInfo>> {
    let session = target.session(false).await?;
    let outcome = async {
        let named = named(&session, subject).await?;
        let op = Op::QuotaSet(QuotaSet {
            kind: named.kind as i32,
            id: named.id,
            bytes_max: limits.capacity_bytes,
            inodes_max: limits.inodes,
        });
        change(&session, op, &named.shown).await?;
        find(&session, named).await
    }
    .await;
    session.detach().await;
    outcome
}

/// Returns a quota and its usage, or `None` if the subject has no limits.
///
/// # Errors
///
/// Fails if the cluster cannot be reached, and for a path that is the root or not a directory.
pub async fn get(target: &Target, subject: &Subject) -> Result<Option<QuotaInfo>> {
    let session = target.session(true).await?;
    let outcome = async { find(&session, named(&session, subject).await?).await }.await;
    session.detach().await;
    outcome
}

/// Removes a quota.
///
/// # Errors
///
/// Fails without an admin token, on a mirror, and if the subject has no quota.
pub async fn remove(target: &Target, subject: &Subject) -> Result {
    let session = target.session(false).await?;
    let outcome = async {
        let named = named(&session, subject).await?;
        let op = Op::QuotaRemove(QuotaRemove {
            kind: named.kind as i32,
            id: named.id,
        });
        change(&session, op, &named.shown).await.map(drop)
    }
    .await;
    session.detach().await;
    outcome
}

/// Lists a volume's quotas. `all` includes the users and groups that are tracked without a limit.
///
/// # Errors
///
/// Fails if the cluster cannot be reached.
pub async fn list(target: &Target, all: bool) -> Result<Vec<QuotaInfo>> {
    let session = target.session(true).await?;
    let outcome = list_in(&session, all).await;
    session.detach().await;
    outcome
}

async fn list_in(session: &Session, all: bool) -> Result<Vec<QuotaInfo>> {
    let mut shown = Vec::new();
    for quota in quotas(session).await? {
        let name = match quota.kind() {
            QuotaKind::User => format!("user {}", quota.id),
            QuotaKind::Group => format!("group {}", quota.id),
            QuotaKind::Directory | QuotaKind::Unspecified => session
                .path_of(Ino(quota.id))
                .await?
                .unwrap_or_else(|| format!("removed directory {}", quota.id)),
        };
        let limited = quota.bytes_max != 0 || quota.inodes_max != 0;
        if limited || all || quota.counting && quota.kind() == QuotaKind::Directory {
            shown.push(QuotaInfo::new(&quota, name));
        }
    }
    Ok(shown)
}

/// A subject as the server knows it.
struct Named {
    kind: QuotaKind,
    id: u64,
    shown: String,
}

async fn named(session: &Session, subject: &Subject) -> Result<Named> {
    let mut shown = subject.to_string();
    let (kind, id) = match subject {
        Subject::User(uid) => (QuotaKind::User, u64::from(*uid)),
        Subject::Group(gid) => (QuotaKind::Group, u64::from(*gid)),
        Subject::RemovedDirectory(ino) => (QuotaKind::Directory, *ino),
        Subject::Directory(path) => {
            let path = paths::resolve(session, Path::new(path)).await?;
            shown = path.to_string();
            (QuotaKind::Directory, directory(session, &path).await?)
        }
    };
    Ok(Named { kind, id, shown })
}

/// The inode of a directory that can have a quota.
async fn directory(session: &Session, path: &VolumePath) -> Result<u64> {
    let attr = paths::find(session, path)
        .await?
        .ok_or_else(|| Error::no_file(path))?;
    if attr.kind() != FileKind::Directory {
        return Err(Error::new(format!("{path} is not a directory")));
    }
    if attr.ino == Ino::ROOT.0 {
        return Err(
            Error::usage("the root directory cannot have a quota").hint(
                "limit the whole volume with heliofs config META-URL --capacity SIZE --inodes N, or use --uid or --gid",
            ),
        );
    }
    Ok(attr.ino)
}

fn needs_admin_token() -> Error {
    Error::new("changing a quota requires an admin token, and this is a volume token")
        .hint("pass an admin token with --token-file or HELIOFS_TOKEN_FILE")
}

async fn change(session: &Session, op: Op, shown: &str) -> Result<v1::Reply> {
    match session.mutate(v1::Caller::default(), op).await {
        Ok(reply) => Ok(reply),
        Err(ClientError::Verdict(verdict)) => Err(match verdict {
            FsError::NotSupported => Error::new("the volume's feature version does not support quotas")
                .hint("when all metadata nodes and mirrors run this release, raise it: heliofs config META-URL --core-level 2"),
            FsError::Busy => Error::new(format!(
                "{shown}: quotas are being counted or removed here"
            ))
            .hint("try again when `heliofs quota list` shows that this has finished"),
            FsError::NotFound => Error::new(format!("{shown} has no quota")),
            FsError::NotPermitted => needs_admin_token(),
            FsError::ReadOnly if session.welcome().read_only && !session.welcome().mirror => {
                needs_admin_token()
            }
            FsError::TooBig => Error::new(format!(
                "{shown}: too many nested quotas (at most {QUOTA_DEPTH_MAX})"
            ))
            .hint("`heliofs quota list` shows them; remove one above or below this directory"),
            FsError::ReadOnly => Error::new(format!("{shown}: the volume is read-only"))
                .hint("if it is a mirror, set the quota at the source"),
            FsError::Invalid => Error::usage("a quota must limit something")
                .hint("set --capacity or --inodes above 0, or remove the quota with `heliofs quota rm`"),
            other => ClientError::Verdict(other).into(),
        }),
        Err(error) => Err(error.into()),
    }
}

async fn find(session: &Session, named: Named) -> Result<Option<QuotaInfo>> {
    let ask = Ask::ListQuotas(ListQuotas {
        // The one before it.
        after_kind: if named.id == 0 {
            named.kind as i32 - 1
        } else {
            named.kind as i32
        },
        after_id: named.id.wrapping_sub(1),
        quotas_max: 1,
    });
    let Answer::Quotas(page) = session.maintain(ask).await? else {
        return Err(Error::new("the server sent an unexpected response"));
    };
    let quota = page.quotas.into_iter().next();
    let quota = quota.filter(|quota| {
        (quota.kind(), quota.id) == (named.kind, named.id)
            && !quota.removed
            && (quota.bytes_max != 0 || quota.inodes_max != 0)
    });
    Ok(quota.map(|quota| QuotaInfo::new(&quota, named.shown)))
}

async fn quotas(session: &Session) -> Result<Vec<Quota>> {
    let mut all: Vec<Quota> = Vec::new();
    loop {
        let (after_kind, after_id) = all.last().map_or((0, 0), |last| (last.kind, last.id));
        let ask = Ask::ListQuotas(ListQuotas {
            after_kind,
            after_id,
            quotas_max: PAGE,
        });
        let Answer::Quotas(page) = session.maintain(ask).await? else {
            return Err(Error::new("the server sent an unexpected response"));
        };
        let end = page.end || page.quotas.is_empty();
        all.extend(page.quotas);
        if end {
            return Ok(all);
        }
    }
}
