//! [`Place`]: a source or destination, whatever it is: what lies there in order, and how it is opened.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blockstore::object::backend::layout::{AZURE, Layout, service_named_by};
use blockstore::object::plain::Headers;
use blockstore::object::{From, PlainBucket, PlainObject, RateLimit};
use blockstore::{Kind, StoreError, StoreOptions};
use bytes::Bytes;
use futures::StreamExt;
use heliofs_proto::v1::StorageConfig;
use heliofs_sdk::internal::While;
use heliofs_sdk::internal::blocking::Inode;
use heliofs_sdk::{Error, ErrorKind, Result};
use tokio::sync::mpsc;

use super::files::Files;
use super::filter::Filters;
use super::tree::{self, Seen, Tree};
use super::{Access, Endpoint, Options, PACKED_PER_THREAD, split_volume_url};
use crate::volume::storage::{StorageKind, WriteSettings, reject_mistyped_url};

/// What one request moves at most, unless an object needs larger parts. More than the 5 MiB that S3 asks for.
pub(crate) const PIECE: u64 = 8 << 20;

/// Objects that a listing is ahead of what is done with them.
const AHEAD: usize = 2000;

/// Which of the two.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    Source,
    Destination,
}

impl Role {
    /// As in the usage line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Source => "SRC",
            Self::Destination => "DST",
        }
    }

    pub(crate) fn other(self) -> Self {
        match self {
            Self::Source => Self::Destination,
            Self::Destination => Self::Source,
        }
    }

    /// What flags and variables of its keys end with.
    pub(crate) fn suffix(self) -> &'static str {
        match self {
            Self::Source => "",
            Self::Destination => "2",
        }
    }
}

#[derive(Clone, Debug)]
enum Kinds {
    Tree(Tree),
    Bucket(PlainBucket),
}

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    role: Role,
    shown: String,
    kind: Kinds,
}

/// Why nothing came of one object.
#[derive(Debug)]
pub(crate) enum Trouble {
    /// The source's object is no longer there.
    Gone,
    /// It was written to meanwhile.
    Changed,
    /// Anything else.
    Failed(String),
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gone => f.write_str("it no longer exists"),
            Self::Changed => f.write_str("it changed while it was being copied"),
            Self::Failed(why) => f.write_str(why),
        }
    }
}

impl std::convert::From<Error> for Trouble {
    fn from(error: Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl std::convert::From<StoreError> for Trouble {
    fn from(error: StoreError) -> Self {
        match error.kind() {
            Kind::NotFound => Self::Gone,
            _ => Self::Failed(error.to_string()),
        }
    }
}

impl std::convert::From<std::io::Error> for Trouble {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::NotFound => Self::Gone,
            // A file that became shorter.
            std::io::ErrorKind::UnexpectedEof => Self::Changed,
            _ => Self::Failed(error.to_string()),
        }
    }
}

/// Files that are no objects, for the summary.
pub(crate) type Ignored = Arc<dyn Fn(&str, &str) + Send + Sync>;

/// A listing, in order; an error is its last item.
pub(crate) type Listing = mpsc::Receiver<Result<PlainObject>>;

pub(super) fn unreadable(path: &Path, error: &std::io::Error) -> Error {
    Error::new(format!("cannot read {}: {error}", path.display()))
        .hint("the sync stops at a directory that it cannot list; use --exclude to skip it")
}

fn storage(endpoint: &Endpoint) -> StorageConfig {
    let (access_key, secret_key) = endpoint.credentials.clone().unwrap_or_default();
    StorageConfig {
        storage: StorageKind::of_url(&endpoint.url).name().to_owned(),
        bucket: endpoint.url.clone(),
        access_key,
        secret_key,
        region: endpoint.region.clone(),
        ..StorageConfig::default()
    }
}

fn store_options(options: &Options) -> StoreOptions {
    // The job itself limits how many objects are in flight.
    let requests = options.concurrency.saturating_mul(PACKED_PER_THREAD);
    StoreOptions {
        memory_cache_bytes: 0,
        uploads_max: options.concurrency,
        downloads_max: requests,
        ..StoreOptions::default()
    }
}

impl Place {
    /// Errors: usage.
    pub(crate) fn parse(
        role: Role,
        endpoint: &Endpoint,
        options: &Options,
        access: &Access,
    ) -> Result<Self> {
        let text = endpoint.url.as_str();
        let kind = match text.split_once("://") {
            None | Some(("file", _)) => {
                let path = text.strip_prefix("file://").unwrap_or(text);
                if path.is_empty() {
                    return Err(Error::usage(format!("{} is empty", role.name())));
                }
                reject_mistyped_url(text)?;
                let path = std::path::absolute(path).while_(format_args!("use {path}"))?;
                Kinds::Tree(Tree::new(Files::Local, path))
            }
            Some(("helio", _)) => {
                let (_, path) = split_volume_url(text).unwrap_or_default();
                Kinds::Tree(Tree::new(
                    access.files(role, options)?,
                    Path::new("/").join(path),
                ))
            }
            Some((scheme, _))
                if matches!(scheme, "s3" | "http" | "https")
                    || service_named_by(text).is_some() =>
            {
                let mut storage = storage(endpoint);
                if role == Role::Destination {
                    let settings = WriteSettings {
                        sse: access.sse.clone(),
                        storage_class: access.storage_class.clone(),
                    };
                    settings.apply(&mut storage)?;
                    // `object_store` cannot give a tier to a blob that is uploaded in parts.
                    if !storage.storage_class.is_empty()
                        && Layout::of(&storage.storage).service == AZURE
                    {
                        return Err(Error::usage("sync cannot set an access tier on Azure")
                            .hint("set the account's default tier, or add a lifecycle rule"));
                    }
                }
                let bucket = PlainBucket::open(&storage, &store_options(options))
                    .map_err(|error| Error::usage(format!("{}: {error}", role.name())))?;
                Kinds::Bucket(bucket)
            }
            Some((scheme, _)) => {
                return Err(Error::usage(format!(
                    "{} `{text}`: {scheme}:// is not supported",
                    role.name()
                ))
                .hint(
                    "use a path, file:///PATH, helio://HOST/VOLUME/PATH, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER@ACCOUNT/PREFIX or http://HOST:PORT/BUCKET/PREFIX",
                ));
            }
        };
        let has_settings = access.sse.is_some() || access.storage_class.is_some();
        if role == Role::Destination && matches!(kind, Kinds::Tree(_)) && has_settings {
            let why = "--sse, --sse-kms-key and --storage-class need a bucket as DST";
            return Err(Error::usage(why).hint("`heliofs config` sets them for a volume"));
        }
        Ok(Self {
            role,
            shown: text.to_owned(),
            kind,
        })
    }

    /// As it was typed.
    pub(crate) fn shown(&self) -> &str {
        &self.shown
    }

    pub(crate) fn is_bucket(&self) -> bool {
        matches!(self.kind, Kinds::Bucket(_))
    }

    /// The volume's root, if the place has a `helio://` address.
    pub(crate) fn volume(&self) -> Option<&Inode> {
        self.tree()?.files().volume()
    }

    /// The server and the bucket; `None` for a tree.
    pub(crate) fn server(&self) -> Option<(Option<&str>, &str)> {
        match &self.kind {
            Kinds::Tree(_) => None,
            Kinds::Bucket(bucket) => {
                let place = bucket.place();
                Some((place.endpoint.as_deref(), &place.bucket))
            }
        }
    }

    /// The path, or the prefix in the bucket.
    pub(super) fn base(&self) -> PathBuf {
        match &self.kind {
            Kinds::Tree(tree) if self.volume().is_some() => tree.root().to_owned(),
            Kinds::Tree(tree) => {
                // As much of it as there is, without symbolic links.
                let root = tree.root();
                let there = root.ancestors().find_map(|above| {
                    let real = std::fs::canonicalize(above).ok()?;
                    Some(real.join(root.strip_prefix(above).ok()?))
                });
                there.unwrap_or_else(|| root.to_owned())
            }
            Kinds::Bucket(bucket) => PathBuf::from(&bucket.place().prefix),
        }
    }

    /// The directory or prefix around a single object.
    pub(super) fn parent(&self) -> Self {
        let mut above = self.base();
        above.pop();
        self.at(above)
    }

    /// Another path of the same file system, or another prefix of the same bucket.
    pub(super) fn at(&self, base: PathBuf) -> Self {
        let kind = match &self.kind {
            Kinds::Tree(tree) => Kinds::Tree(tree.at(base)),
            Kinds::Bucket(bucket) => Kinds::Bucket(bucket.at(&base.to_string_lossy())),
        };
        Self {
            kind,
            ..self.clone()
        }
    }

    /// Asks for one key. Unlike its absence from a listing, `None` proves that it is missing.
    pub(super) async fn find(&self, key: &str) -> Result<Option<PlainObject>> {
        match &self.kind {
            Kinds::Tree(tree) => {
                let found = tree.find(key).await;
                found.while_(format_args!("look for {key} in {}", self.shown))
            }
            Kinds::Bucket(bucket) => {
                let found = bucket.head(key).await;
                found.map_err(|error| self.failure("access", &error))
            }
        }
    }

    /// Stores an empty object.
    pub(super) async fn touch(&self, key: &str) -> Result<()> {
        match &self.kind {
            Kinds::Tree(tree) => {
                let created = async { tree.create(key).await?.commit(0).await };
                created
                    .await
                    .while_(format_args!("create {key} in {}", self.shown))
            }
            Kinds::Bucket(bucket) => {
                let stored = bucket.put(key, Bytes::new()).await;
                stored.map_err(|error| self.failure("write to", &error))
            }
        }
    }

    /// A bucket whose prefix is not empty: it exists as long as objects lie below it.
    pub(crate) fn is_prefix(&self) -> bool {
        self.is_bucket() && !self.base().as_os_str().is_empty()
    }

    /// Whether it is one file or object, not what lies below: nothing else can be meant by a path of a file; a key is meant when
    /// it exists and no slash follows it.
    ///
    /// Errors: a local path that does not exist; a bucket that does not answer.
    pub(crate) async fn is_single(&self) -> Result<bool> {
        match &self.kind {
            Kinds::Tree(tree) => {
                let metadata = tree.stat("").await.while_(format_args!(
                    "read {} {}",
                    self.role.name(),
                    self.shown
                ))?;
                if metadata.is_file() && self.shown.ends_with('/') {
                    return Err(Error::usage(format!("{} is a file", self.shown)));
                }
                Ok(metadata.is_file())
            }
            Kinds::Bucket(bucket) if self.is_prefix() && !self.shown.ends_with('/') => {
                let found = bucket.head("").await;
                Ok(found
                    .map_err(|error| self.failure("access", &error))?
                    .is_some())
            }
            Kinds::Bucket(_) => Ok(false),
        }
    }

    /// For a single object: the place of this name, when the place is a directory or the whole bucket.
    pub(crate) async fn for_single(mut self, source: &Self) -> Result<Self> {
        let name = source.base();
        let name = name.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| Error::usage(format!("{} has no name", source.shown)))?;
        match &mut self.kind {
            Kinds::Tree(tree) => {
                if self.shown.ends_with('/') || tree.stat("").await.is_ok_and(|it| it.is_dir()) {
                    *tree = tree.at(tree.root().join(name));
                }
            }
            Kinds::Bucket(bucket)
                if self.shown.ends_with('/') || bucket.place().prefix.is_empty() =>
            {
                let prefix = bucket.key(name);
                *bucket = bucket.at(&prefix);
            }
            Kinds::Bucket(_) => {}
        }
        Ok(self)
    }

    /// What lies under the place's own name; for single objects.
    pub(crate) async fn single(&self) -> Result<Option<PlainObject>> {
        match &self.kind {
            Kinds::Tree(tree) => match tree.open("").await {
                Ok(reader) => Ok(Some(PlainObject {
                    key: String::new(),
                    bytes: reader.bytes,
                    modified: reader.modified(),
                })),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error).while_(format_args!("read {}", self.shown)),
            },
            Kinds::Bucket(bucket) => {
                let found = bucket.head("").await;
                found.map_err(|error| self.failure("access", &error))
            }
        }
    }

    /// Lists what `filters` keep, from `from` on, in a task of its own. `clean`: local files that killed runs left are removed.
    pub(crate) fn list(
        &self,
        from: Option<From>,
        filters: &Filters,
        clean: bool,
        ignored: Ignored,
    ) -> Listing {
        let (send, receive) = mpsc::channel(AHEAD);
        let (place, filters) = (self.clone(), filters.clone());
        match &self.kind {
            Kinds::Tree(tree) => {
                let tree = tree.clone();
                tokio::task::spawn_blocking(move || {
                    let walked = tree.walk(
                        from.as_ref(),
                        clean,
                        &|directory| filters.keeps(directory),
                        &mut |seen| match seen {
                            Seen::File(file) => {
                                // An error means that nobody reads on.
                                !filters.keeps(&file.key) || send.blocking_send(Ok(file)).is_ok()
                            }
                            Seen::Ignored { key, why } => {
                                if filters.keeps(&key) {
                                    ignored(&key, why);
                                }
                                true
                            }
                        },
                    );
                    if let Err((path, error)) = walked {
                        let _ = send.blocking_send(Err(unreadable(&path, &error)));
                    }
                });
            }
            Kinds::Bucket(bucket) => {
                let kept = filters.clone();
                let mut listed = bucket.list(from, move |key| {
                    if kept.keeps(key) {
                        ignored(key, "it is not a valid file name");
                    }
                });
                tokio::spawn(async move {
                    while let Some(object) = listed.next().await {
                        let object = match object {
                            Ok(object) if !filters.keeps(&object.key) => continue,
                            Ok(object) => Ok(object),
                            Err(error) => Err(place.failure("list", &error)),
                        };
                        if send.send(object).await.is_err() {
                            return;
                        }
                    }
                });
            }
        }
        receive
    }

    /// An error of the bucket as a user meets it.
    pub(crate) fn failure(&self, doing: &str, error: &StoreError) -> Error {
        let (name, suffix) = (self.role.name(), self.role.suffix());
        let failure = Error::new(format!("cannot {doing} {name} {}: {error}", self.shown));
        match error.kind() {
            Kind::Denied => failure.with_kind(ErrorKind::PermissionDenied).hint(format!(
                "check that the bucket exists; the credentials of {name} come from --access-key{suffix} and --secret-key{suffix}, or \
                 HELIOFS_ACCESS_KEY{suffix} and HELIOFS_SECRET_KEY{suffix}"
            )),
            Kind::Unavailable | Kind::Retry => {
                failure.hint("check that the object store is running and that its address is correct")
            }
            Kind::Invalid if doing == "list" => {
                failure.hint("sync the directories that can be listed one at a time")
            }
            _ => failure,
        }
    }

    /// Makes the bucket or the directory, unless it exists.
    ///
    /// Errors: as they are for the user.
    pub(crate) async fn create(
        &self,
        source: &Self,
        endpoint: &Endpoint,
        options: &Options,
    ) -> Result<()> {
        match &self.kind {
            Kinds::Tree(tree) => {
                let (root, source) = (tree.root().to_owned(), source.tree().cloned());
                let created = tree.files().run(move |files| {
                    files.create_directory_within(&root, &|path| match &source {
                        Some(source) if path == root => source.allowed_mode(Path::new("")),
                        _ => Ok(0o777),
                    })
                });
                created.await.while_(format_args!("create {}", self.shown))
            }
            Kinds::Bucket(_) => {
                let options = &store_options(options);
                let made = blockstore::object::create_bucket(&storage(endpoint), options).await;
                made.map_err(|error| self.failure("use", &error))
            }
        }
    }

    /// Opens an object of the listing for reading. `listed_bytes`: its length there.
    pub(crate) async fn open(
        &self,
        key: &str,
        listed_bytes: u64,
        limit: Option<&RateLimit>,
    ) -> Result<Reader, Trouble> {
        match &self.kind {
            Kinds::Tree(tree) => Ok(Reader::File(tree.open(key).await?)),
            Kinds::Bucket(bucket) => {
                if let Some(limit) = limit {
                    limit.admit(listed_bytes.min(PIECE)).await;
                }
                // Of an empty object there is no range.
                let range = (listed_bytes > 0).then_some(0..PIECE);
                let (first, headers) = bucket.get_with_headers(key, range).await?;
                Ok(Reader::Object(Box::new(Object {
                    bucket: bucket.clone(),
                    key: key.to_owned(),
                    bytes: first.object_bytes,
                    etag: first.etag,
                    first: first.bytes,
                    headers,
                })))
            }
        }
    }

    /// The tree, if it is one.
    pub(crate) fn tree(&self) -> Option<&Tree> {
        match &self.kind {
            Kinds::Tree(tree) => Some(tree),
            Kinds::Bucket(_) => None,
        }
    }

    /// The bucket, if it is one.
    pub(crate) fn bucket(&self) -> Option<&PlainBucket> {
        match &self.kind {
            Kinds::Tree(_) => None,
            Kinds::Bucket(bucket) => Some(bucket),
        }
    }

    /// Deletes an object of the listing; `false` when there was none.
    pub(crate) async fn delete(&self, object: &PlainObject) -> Result<bool, Trouble> {
        match &self.kind {
            Kinds::Tree(tree) => tree.delete(&object.key).await?,
            Kinds::Bucket(bucket) => bucket.delete(&object.key).await?,
        }
        Ok(true)
    }

    /// The ETag of an object that exists and is not empty. A file has none.
    pub(crate) async fn etag(&self, object: &PlainObject) -> Result<Option<String>, Trouble> {
        let Some(bucket) = self.bucket().filter(|_| object.bytes > 0) else {
            return Ok(None);
        };
        match bucket.get(&object.key, Some(0..1)).await {
            Err(error) if error.kind() == Kind::NotFound => Ok(None),
            piece => Ok(piece?.etag),
        }
    }

    /// As [`Place::delete`], of an object that was copied as it was listed. `Changed`: it is another one by now, and stays.
    pub(crate) async fn delete_copied(&self, object: &PlainObject) -> Result<bool, Trouble> {
        // The time of a single object has whole seconds, that in a listing may have more.
        const SECOND: i64 = 1_000_000_000;
        let (now, unit) = match &self.kind {
            Kinds::Tree(tree) => match tree.open(&object.key).await {
                Ok(reader) => (Some((reader.bytes, reader.modified())), 1),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => (None, 1),
                Err(error) => return Err(error.into()),
            },
            Kinds::Bucket(bucket) => {
                let found = bucket.head(&object.key).await?;
                (found.map(|found| (found.bytes, found.modified)), SECOND)
            }
        };
        match now {
            None => Ok(false),
            Some((bytes, modified))
                if bytes == object.bytes
                    && modified.div_euclid(unit) == object.modified.div_euclid(unit) =>
            {
                self.delete(object).await
            }
            Some(_) => Err(Trouble::Changed),
        }
    }

    /// A name for a key in messages: the empty key is the place's own.
    pub(crate) fn name<'a>(&'a self, key: &'a str) -> &'a str {
        match key {
            "" => Path::new(&self.shown)
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or(&self.shown),
            key => key,
        }
    }
}

/// An object that is read, piece by piece.
#[derive(Debug)]
pub(crate) enum Reader {
    File(tree::Reader),
    Object(Box<Object>),
}

/// See [`Reader`].
#[derive(Debug)]
pub(crate) struct Object {
    bucket: PlainBucket,
    key: String,
    bytes: u64,
    etag: Option<String>,
    first: Bytes,
    headers: Headers,
}

impl Reader {
    /// The whole length.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::File(reader) => reader.bytes,
            Self::Object(object) => object.bytes,
        }
    }

    /// A file has none.
    pub(crate) fn headers(&self) -> Option<&Headers> {
        match self {
            Self::File(_) => None,
            Self::Object(object) => Some(&object.headers),
        }
    }

    /// `length` bytes from `offset`; all of them, or an error.
    pub(crate) async fn read(
        &self,
        offset: u64,
        length: u64,
        limit: Option<&RateLimit>,
    ) -> Result<Bytes, Trouble> {
        let end = offset + length;
        if let Self::Object(object) = self
            && end <= object.first.len() as u64
        {
            return Ok(object.first.slice(offset as usize..end as usize));
        }
        if let Some(limit) = limit {
            limit.admit(length).await;
        }
        match self {
            Self::File(reader) => {
                let length = usize::try_from(length).expect("a piece fits into memory");
                Ok(reader.read(offset, length).await?)
            }
            Self::Object(object) => {
                let piece = object.bucket.get(&object.key, Some(offset..end)).await?;
                let same = piece.etag == object.etag && piece.object_bytes == object.bytes;
                match same && piece.bytes.len() as u64 == length {
                    true => Ok(piece.bytes),
                    false => Err(Trouble::Changed),
                }
            }
        }
    }

    /// Fails when it was written to since it was opened; objects are compared at each piece.
    pub(crate) async fn settle(&self) -> Result<(), Trouble> {
        match self {
            Self::File(reader) => match reader.unchanged().await? {
                true => Ok(()),
                false => Err(Trouble::Changed),
            },
            Self::Object(_) => Ok(()),
        }
    }
}
