//! Files of a volume as objects: no protocol, and nothing that outlives an answer.
//!
//! A bucket is a directory, by default one of the root's; a key is a path below it. What was answered is committed.
//!
//! - [`name`]: keys and the names that they are made of
//! - [`body`]: bytes that come in; [`put`]: what becomes of them, copies, removals
//! - `directories`: removes trees that have no files
//! - `budget`: the memory that bodies may take
//! - [`find`]: one object; [`read`]: its bytes; [`list`]: many
//! - [`parts`]: uploads in parts; `join`: one file of several, without moving a byte

pub mod body;
pub(crate) mod budget;
mod directories;
pub mod error;
pub mod find;
mod join;
pub mod list;
mod location;
pub mod name;
pub mod parts;
mod private;
pub mod put;
pub mod read;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, FsError, command::Op};
use heliofs_vfs::Fs;
use meta_client::{ClientError, Session};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub use self::body::Written;
use self::budget::{Budget, Lease};
pub use self::error::Error;
pub use self::find::Object;
pub use self::list::{Ask, Page};
pub use self::name::Key;
pub use self::put::{Condition, New};
use crate::keys::Holder;

/// Entries of the root in one answer.
const ENTRIES: u32 = 1024;

/// A longer body is a transfer, of which there is a limited number.
const SMALL_BYTES: u64 = 1 << 20;

/// How long a transfer waits for its turn. SDKs wait for 30 s and more.
const TURN_WITHIN: Duration = Duration::from_secs(10);

/// A client that sends or takes nothing for so long loses its turn.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(120);

/// The pauses between attempts of a write that finds no free space. Together they outlast the two
/// seconds for which a new leader frees nothing.
const ROOM_PAUSES_MS: [u64; 6] = [50, 100, 250, 600, 1000, 1000];

/// A volume's objects. Cheap to share.
pub struct Objects {
    fs: Arc<Fs>,
    /// Buckets that are no directories of the root, with their paths.
    shares: BTreeMap<String, Vec<Bytes>>,
    owner: v1::Caller,
    transfers: Arc<Semaphore>,
    budget: Arc<Budget>,
}

/// A bucket as listings show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bucket {
    /// Its name.
    pub name: String,
    /// Nanoseconds since 1970.
    pub created: i64,
    /// When something was last said of it, or it got or lost an entry.
    pub changed: i64,
}

impl fmt::Debug for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Objects")
            .field("shares", &self.shares)
            .finish_non_exhaustive()
    }
}

impl Objects {
    /// Of the volume that `fs` has open. `shares`: more buckets, and where they are; `owner`: of new files; `transfers_max`: large
    /// bodies at once.
    pub fn new(
        fs: Arc<Fs>,
        shares: BTreeMap<String, String>,
        owner: (u32, u32),
        transfers_max: u32,
    ) -> Self {
        let names = |path: String| {
            let names = path.split('/').filter(|name| !name.is_empty());
            names.map(|name| Bytes::from(name.to_owned())).collect()
        };
        Self {
            fs,
            transfers: Arc::new(Semaphore::new(transfers_max as usize)),
            budget: Arc::new(Budget::new(budget::DEFAULT_BYTES)),
            shares: shares
                .into_iter()
                .map(|(name, path)| (name, names(path)))
                .collect(),
            owner: v1::Caller {
                uid: owner.0,
                gid: owner.1,
                pid: std::process::id(),
                is_program: true,
                ..v1::Caller::default()
            },
        }
    }

    /// Sets how many bytes of memory all uploads and downloads share. The default is 150 MiB, and
    /// the minimum is 16 MiB.
    #[must_use]
    pub fn with_memory(self, bytes: u64) -> Self {
        let budget = Arc::new(Budget::new(bytes));
        Self { budget, ..self }
    }

    /// Memory for a document that a protocol reads whole. Errors: `Busy`.
    pub(crate) async fn document_memory(&self, bytes: u64) -> Result<Option<Lease>, Error> {
        match bytes > budget::FREE_BYTES {
            // Its pieces, their concatenation, and what it is parsed into.
            true => self.budget.lease_for_document(3 * bytes).await.map(Some),
            false => Ok(None),
        }
    }

    fn session(&self) -> Session {
        self.fs.session()
    }

    /// Why this holder of a key cannot write now. A promotion can change that at any moment.
    pub(crate) fn write_rejection(&self, holder: &Holder) -> Option<&'static str> {
        let welcome = self.session().welcome();
        if welcome.mirror {
            return Some("this gateway serves a mirror, which is read-only; write at the source");
        }
        (holder.read_only || welcome.read_only).then_some("these credentials are read-only")
    }

    /// Errors: `Busy`.
    async fn turn(&self) -> Result<OwnedSemaphorePermit, Error> {
        let turn = Arc::clone(&self.transfers).acquire_owned();
        match tokio::time::timeout(TURN_WITHIN, turn).await {
            Ok(turn) => Ok(turn.expect("nobody closes the semaphore")),
            Err(_) => Err(Error::Busy),
        }
    }

    async fn change(&self, op: Op) -> Result<v1::Reply, ClientError> {
        self.session().mutate(self.owner, op).await
    }

    /// Like `change`, for a command that needs free space. The cluster frees replaced files and the
    /// parts of completed uploads in the background, a moment after it has acknowledged their end.
    async fn grow(&self, op: Op) -> Result<v1::Reply, ClientError> {
        for pause in ROOM_PAUSES_MS.map(Duration::from_millis) {
            match self.change(op.clone()).await {
                Err(ClientError::Verdict(FsError::QuotaExceeded | FsError::NoSpace)) => {
                    tokio::time::sleep(pause).await;
                }
                changed => return changed,
            }
        }
        self.change(op).await
    }

    /// The names on the way to a bucket.
    fn base(&self, bucket: &str) -> Result<Vec<Bytes>, Error> {
        if let Some(path) = self.shares.get(bucket) {
            return Ok(path.clone());
        }
        // The trash, and what else is hidden.
        match bucket.starts_with('.') || !name::is_name(bucket) {
            true => Err(Error::NoBucket),
            false => Ok(vec![Bytes::from(bucket.to_owned())]),
        }
    }

    /// Rejects a copy between two names that a share gives one file. A client that moves the file
    /// would delete it next.
    pub(crate) fn check_copy(&self, from: (&str, &str), to: (&str, &str)) -> Result<(), Error> {
        let path = |(bucket, key): (&str, &str)| -> Result<Vec<u8>, Error> {
            let mut names = self.base(bucket)?;
            names.push(Bytes::copy_from_slice(key.as_bytes()));
            Ok(names.join(&b'/'))
        };
        if from != to && path(from)? == path(to)? {
            return Err(Error::BadName(
                "the source and the destination are the same file in two buckets",
            ));
        }
        Ok(())
    }

    /// The directory that a bucket is.
    pub async fn bucket(&self, bucket: &str) -> Result<v1::Attr, Error> {
        let base = self.base(bucket)?;
        let found = self
            .session()
            .find(Ino::ROOT, base.join(&b'/').into(), 0)
            .await?;
        match found.attrs.last() {
            Some(attr) if found.attrs.len() > base.len() && attr.kind() == FileKind::Directory => {
                Ok(*attr)
            }
            _ => Err(Error::NoBucket),
        }
    }

    /// All buckets, by name.
    pub async fn buckets(&self) -> Result<Vec<Bucket>, Error> {
        let mut buckets = BTreeMap::new();
        let (session, mut after) = (self.session(), 0);
        loop {
            let (page, _) = session.read_dir(Ino::ROOT, after, ENTRIES, true).await?;
            for entry in &page.entries {
                let name = std::str::from_utf8(&entry.name).unwrap_or(".");
                if entry.kind() == FileKind::Directory && self.base(name).is_ok() {
                    buckets.insert(name.to_owned(), entry.attr.unwrap_or_default());
                }
            }
            match page.entries.last() {
                Some(last) if !page.end => after = last.cookie,
                _ => break,
            }
        }
        for name in self.shares.keys() {
            match self.bucket(name).await {
                Ok(attr) => drop(buckets.insert(name.clone(), attr)),
                Err(Error::NoBucket) => drop(buckets.remove(name)),
                Err(error) => return Err(error),
            }
        }
        let bucket = |(name, attr): (String, v1::Attr)| Bucket {
            name,
            created: attr.btime,
            changed: attr.ctime,
        };
        Ok(buckets.into_iter().map(bucket).collect())
    }

    /// Makes a bucket. Errors: `BucketExists`.
    pub async fn make_bucket(&self, bucket: &str) -> Result<(), Error> {
        let path = self
            .base(bucket)
            .map_err(|_| Error::BadName("the bucket name is not valid"))?;
        let make = Op::Put(v1::Put {
            directory: Ino::ROOT.0,
            path,
            kind: FileKind::Directory as i32,
            expected: Some(v1::Expected::default()),
            ..v1::Put::default()
        });
        match self.change(make).await {
            Err(ClientError::Verdict(FsError::Exists)) => Err(Error::BucketExists),
            made => Ok(made.map(drop)?),
        }
    }

    /// Removes a bucket without files; uploads that have begun don't count. Errors: `BucketNotEmpty`.
    pub async fn remove_bucket(&self, bucket: &str) -> Result<(), Error> {
        let top = Ino(self.bucket(bucket).await?.ino);
        let mut path = self.base(bucket)?;
        let Some(name) = path.pop() else {
            return Err(Error::BadName(
                "this bucket is the root directory and cannot be deleted",
            ));
        };
        self.remove_directories(bucket, top).await?;
        self.remove_uploads(bucket, top).await?;
        let above = self
            .session()
            .find(Ino::ROOT, path.join(&b'/').into(), 0)
            .await?;
        let parent = above.attrs.last().ok_or(Error::NoBucket)?.ino;
        let remove = Op::Unlink(v1::Unlink {
            parent,
            name,
            directory: true,
        });
        match self.change(remove).await {
            Err(ClientError::Verdict(FsError::NotEmpty)) => Err(Error::BucketNotEmpty),
            Err(ClientError::Verdict(FsError::NotFound)) => Err(Error::NoBucket),
            removed => Ok(removed.map(drop)?),
        }
    }

    /// The directory of a bucket, or the root.
    async fn place_of(
        &self,
        bucket: Option<&str>,
        prefix: &str,
    ) -> Result<(Ino, BTreeMap<String, String>), Error> {
        let base = match bucket {
            Some(bucket) => self.base(bucket)?,
            None => Vec::new(),
        };
        let found = self
            .session()
            .find(Ino::ROOT, base.join(&b'/').into(), 0)
            .await?;
        let attr = found
            .attrs
            .last()
            .filter(|attr| found.attrs.len() > base.len() && attr.kind() == FileKind::Directory);
        let ino = Ino(attr.ok_or(Error::NoBucket)?.ino);
        let meta = found.xattrs.iter().filter_map(|xattr| {
            let name = std::str::from_utf8(&xattr.name)
                .ok()?
                .strip_prefix(prefix)?;
            Some((
                name.to_owned(),
                String::from_utf8(xattr.value.to_vec()).ok()?,
            ))
        });
        Ok((ino, meta.collect()))
    }

    /// What was said of a bucket, or of all together. Errors: `NoBucket`.
    pub async fn meta_of(&self, bucket: Option<&str>) -> Result<BTreeMap<String, String>, Error> {
        Ok(self.place_of(bucket, "user.meta.").await?.1)
    }

    /// A protocol's setting for a bucket. Errors: `NoBucket`.
    pub(crate) async fn setting(&self, bucket: &str, name: &str) -> Result<Option<String>, Error> {
        let (_, mut settings) = self.place_of(Some(bucket), "user.bucket.").await?;
        Ok(settings.remove(name))
    }

    /// Changes such a setting. An empty value removes it. Errors: `NoBucket`.
    pub(crate) async fn set_setting(
        &self,
        bucket: &str,
        name: &str,
        value: Bytes,
    ) -> Result<(), Error> {
        let top = Ino(self.bucket(bucket).await?.ino);
        self.set_xattr(top, &format!("bucket.{name}"), value).await
    }

    /// Says something of a bucket, or of all together. An empty value takes it back.
    pub async fn set_meta(
        &self,
        bucket: Option<&str>,
        meta: Vec<(String, String)>,
    ) -> Result<(), Error> {
        let (ino, _) = self.place_of(bucket, "user.meta.").await?;
        for (name, value) in meta {
            self.set_xattr(ino, &format!("meta.{name}"), value.into())
                .await?;
        }
        Ok(())
    }

    /// Sets an extended attribute, without `user.`; an empty one goes.
    async fn set_xattr(&self, ino: Ino, name: &str, value: Bytes) -> Result<(), Error> {
        let (ino, name) = (ino.0, Bytes::from(format!("user.{name}")));
        let op = match value.is_empty() {
            true => Op::RemoveXattr(v1::RemoveXattr {
                ino,
                name,
                as_owner: false,
            }),
            false => Op::SetXattr(v1::SetXattr {
                ino,
                name,
                value,
                ..v1::SetXattr::default()
            }),
        };
        match self.change(op).await {
            Err(ClientError::Verdict(FsError::NoAttribute)) => Ok(()),
            changed => Ok(changed.map(drop)?),
        }
    }

    /// Files in a bucket, and their bytes. Errors: `NoBucket`.
    pub async fn count(&self, bucket: &str) -> Result<(u64, u64), Error> {
        let top = self.bucket(bucket).await?.ino;
        let counted = self.session().summary(Ino(top)).await?;
        Ok((counted.files, counted.file_bytes))
    }

    /// Files and directories of the volume, their bytes, and when it was made, nanoseconds since 1970.
    pub async fn usage(&self) -> Result<(u64, u64, i64), Error> {
        let session = self.session();
        let used = session.stat_fs(Ino(0)).await?;
        let (root, _) = session.get_attr(Ino::ROOT).await?;
        Ok((used.used_inodes, used.used_bytes, root.btime))
    }
}
