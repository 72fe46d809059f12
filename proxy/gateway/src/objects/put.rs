//! Puts objects, copies and removes them: each in one command, so that there is no half object.

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::{PUT_NAMES_MAX, PUT_XATTRS_MAX};
use heliofs_proto::names::is_internal;
use heliofs_proto::v1::{self, FileKind, FsError, command::Op};
use meta_client::ClientError;

use super::private::Private;
use super::{Error, Key, Object, Objects, Written};

/// How often a condition is looked at anew when others are faster.
const TRIES: usize = 100;

pub(super) const NO_BYTES: Error =
    Error::BadName("a key that ends with a slash is a directory and cannot have content");

/// Whether it may be put over what is there, if anything is.
pub type Condition<'a> = &'a (dyn Fn(Option<&Object>) -> bool + Send + Sync);

/// What a new object has besides its bytes.
#[derive(Clone, Default)]
pub struct New<'a> {
    /// Extended attributes, without `user.`.
    pub meta: Vec<(String, Bytes)>,
    /// See [`Object::sums`].
    pub sums: String,
    /// `None`: whatever is there.
    pub only_if: Option<Condition<'a>>,
}

impl New<'_> {
    fn xattrs(&self) -> Vec<v1::Xattr> {
        let xattr = |(name, value): &(String, Bytes)| v1::Xattr {
            name: format!("user.{name}").into(),
            value: value.clone(),
        };
        self.meta.iter().map(xattr).collect()
    }

    /// The metadata that an object loses when it is copied onto itself. Other attributes are those of programs, and stay.
    fn dropped(&self, object: &Object) -> Vec<Bytes> {
        let is_metadata = |name: &str| {
            matches!(name, "mime_type" | "tags")
                || name.starts_with("meta.")
                || name.starts_with("http.")
        };
        let is_kept = |name: &str| self.meta.iter().any(|(kept, _)| kept == name);
        let names = object
            .meta
            .keys()
            .filter(|name| is_metadata(name) && !is_kept(name));
        names.map(|name| format!("user.{name}").into()).collect()
    }

    /// As the cluster keeps it.
    pub(super) fn record(&self, etag: &str) -> Bytes {
        match self.sums.is_empty() || etag.is_empty() {
            true => etag.to_owned().into(),
            false => format!("{etag} {}", self.sums).into(),
        }
    }
}

/// The fields of a command that removes an object.
pub(super) fn removal() -> v1::Put {
    v1::Put {
        remove: true,
        // Asks the cluster to keep emptied directories that have settings, and to hide them.
        etag: Bytes::from_static(b"kept"),
        ..v1::Put::default()
    }
}

impl Objects {
    /// Puts a body under a key, which ends with a slash for a directory: that has no bytes.
    ///
    /// Errors: `NoBucket`, `BadName`, `ParentIsObject`, `IsDirectory`, `NotAsExpected`, and what limits the volume.
    pub async fn put(
        &self,
        bucket: &str,
        key: &str,
        written: &Written,
        new: &New<'_>,
    ) -> Result<Object, Error> {
        let is_directory = Key::parse(key)?.is_directory;
        if is_directory && written.length > 0 {
            return Err(NO_BYTES);
        }
        if !written.unsent.is_empty()
            && let Some(inlined) = self.fs.inline_whole(&written.unsent)?
        {
            let put = v1::Put {
                extents: inlined.extents(),
                etag: new.record(&written.etag()),
                ..v1::Put::default()
            };
            match self.place(bucket, key, put, new).await {
                Ok(object) => {
                    inlined.committed(object.attr.ino);
                    return Ok(object);
                }
                Err(refused) if refused.exceeds_inline_limit => inlined.rejected(),
                Err(refused) => return Err(refused.error),
            }
        }
        let written = written.uploaded(&self.fs).await?;
        let (segments, extents) = written.name();
        let put = v1::Put {
            segments,
            extents,
            etag: match is_directory {
                true => Bytes::new(),
                false => new.record(&written.etag()),
            },
            ..v1::Put::default()
        };
        let put = self.place(bucket, key, put, new).await;
        // Whether it took effect is not known of others.
        if let Err(Refused {
            is_certain: true, ..
        }) = &put
        {
            written.refused();
        }
        Ok(put?)
    }

    /// Puts what `put` brings in its place, if the condition allows.
    pub(super) async fn place(
        &self,
        bucket: &str,
        key: &str,
        put: v1::Put,
        new: &New<'_>,
    ) -> Result<Object, Refused> {
        self.place_copy(bucket, key, put, new, &[]).await
    }

    /// Like `place`, for content from these private `sources`.
    pub(super) async fn place_copy(
        &self,
        bucket: &str,
        key: &str,
        put: v1::Put,
        new: &New<'_>,
        sources: &[Private],
    ) -> Result<Object, Refused> {
        let base = self.base(bucket)?;
        let parsed = Key::parse(key)?;
        // No listing would show such an object.
        if !put.remove && parsed.names.iter().any(|name| is_internal(name, false)) {
            return Err(Error::BadName("heliofs reserves a part of this key for itself").into());
        }
        let path = [&base[..], &parsed.names].concat();
        // A removal must not take the directory of a share along.
        let is_above = |share: &&Vec<Bytes>| share.len() < path.len() && path.starts_with(share);
        let shares = self.shares.values().filter(|it| put.remove && is_above(it));
        let put = v1::Put {
            directory: Ino::ROOT.0,
            known_names: shares.map(Vec::len).fold(base.len(), usize::max) as u32,
            path,
            kind: match parsed.is_directory {
                true => FileKind::Directory as i32,
                false => FileKind::File as i32,
            },
            xattrs: new.xattrs(),
            mode: sources.first().map_or(put.mode, |_| Private::FIRST_MODE),
            ..put
        };
        if put.path.len() > PUT_NAMES_MAX {
            return Err(
                Error::BadName("a key can be at most 59 directories deep in its volume").into(),
            );
        }
        if put.xattrs.len().max(put.dropped_xattrs.len()) > PUT_XATTRS_MAX {
            return Err(Error::BadName("an object can have at most 50 metadata entries").into());
        }
        let mut refused = None;
        let mut may_vacate = !put.remove && !parsed.is_directory;
        for _ in 0..TRIES {
            let expected = self.expect(bucket, key, new.only_if).await?;
            // Nobody was faster: the name is taken by something that is no object, such as a link.
            if refused.is_some() && expected == refused {
                return Err(Error::NotAsExpected.into());
            }
            refused = expected;
            let op = Op::Put(v1::Put {
                expected,
                ..put.clone()
            });
            let error = match self.grow(op).await {
                Ok(reply) => {
                    let attr = reply.attr.unwrap_or_default();
                    let object = Object::of(attr, &put.etag);
                    if reply.created
                        && let Err(error) = self.hand_over(&attr, sources).await
                    {
                        // A repeated copy would replace this one, and keep its owner.
                        let is_it =
                            |it: Option<&Object>| it.map(Object::version) == Some(object.version());
                        Box::pin(self.remove(bucket, key, Some(&is_it))).await?;
                        return Err(error.into());
                    }
                    return Ok(object);
                }
                Err(error) => error,
            };
            let is_taken = match error {
                ClientError::Verdict(FsError::IsDirectory) => true,
                // The condition has found no object there.
                ClientError::Verdict(FsError::Exists) => expected.is_some(),
                _ => false,
            };
            if is_taken && std::mem::take(&mut may_vacate) && self.vacate(&put.path).await? {
                refused = None;
                continue;
            }
            match error {
                // Somebody else was faster: what is there now decides.
                ClientError::Verdict(FsError::Exists | FsError::Changed | FsError::NotFound)
                    if expected.is_some() => {}
                ClientError::Verdict(FsError::Stale) if put.from_parent != 0 => {
                    return Err(Error::NoUpload.into());
                }
                ClientError::Verdict(FsError::NotFound) => return Err(Error::NoBucket.into()),
                ClientError::Verdict(FsError::Changed | FsError::Stale) => {
                    return Err(Error::Unavailable(
                        "the source changed during the copy".to_owned(),
                    )
                    .into());
                }
                error => return Err(error.into()),
            }
        }
        Err(Error::Unavailable("other clients keep changing the object".to_owned()).into())
    }

    async fn expect(
        &self,
        bucket: &str,
        key: &str,
        only_if: Option<Condition<'_>>,
    ) -> Result<Option<v1::Expected>, Error> {
        let Some(allows) = only_if else {
            return Ok(None);
        };
        let found = match self.find(bucket, key).await {
            Ok(found) => Some(found),
            Err(Error::NotFound) => None,
            Err(error) => return Err(error),
        };
        if !allows(found.as_ref()) {
            return Err(Error::NotAsExpected);
        }
        Ok(Some(
            found.as_ref().map(Object::version).unwrap_or_default(),
        ))
    }

    /// Puts an object with the bytes of another one, none of which is moved.
    ///
    /// Errors: as of [`Objects::put`]; `Unavailable` if the source is gone or has changed.
    pub async fn copy(
        &self,
        source: &Object,
        bucket: &str,
        key: &str,
        new: &New<'_>,
    ) -> Result<Object, Error> {
        let is_directory = source.attr.kind() == FileKind::Directory;
        if key.ends_with('/') && source.attr.size > 0 {
            return Err(NO_BYTES);
        }
        // An ETag that names just this file is not the copy's.
        let own = source.etag.ends_with("-0");
        let is_file = !is_directory && !key.ends_with('/');
        let put = v1::Put {
            source: (!is_directory).then(|| source.version()),
            etag: match own {
                true => Bytes::new(),
                false => new.record(&source.etag),
            },
            dropped_xattrs: new.dropped(source),
            ..v1::Put::default()
        };
        let whole = source.attr.size;
        let private = Private::of(&source.attr).filter(|_| is_file);
        match self
            .place_copy(bucket, key, put, new, private.as_slice())
            .await
        {
            Err(Refused {
                error: Error::TooManyParts,
                ..
            }) => {
                let range = (source.attr, 0..whole);
                let etag = (!own).then(|| source.etag.clone());
                self.join(bucket, key, &[range], etag, new).await
            }
            copied => Ok(copied?),
        }
    }

    /// Gives the object that was found under this key other metadata. It stays the same file.
    ///
    /// Errors: as of [`Objects::put`]; `Unavailable` if the key has newer content by now, which is left alone.
    pub async fn describe(
        &self,
        object: &Object,
        bucket: &str,
        key: &str,
        new: &New<'_>,
    ) -> Result<Object, Error> {
        if new.only_if.is_some_and(|allows| !allows(Some(object))) {
            return Err(Error::NotAsExpected);
        }
        let is_same = |there: Option<&Object>| there.map(Object::version) == Some(object.version());
        let new = New {
            only_if: Some(&is_same),
            ..new.clone()
        };
        match self.copy(object, bucket, key, &new).await {
            Err(Error::NotAsExpected) => Err(Error::Unavailable(
                "the object has changed meanwhile, or is a symbolic link".to_owned(),
            )),
            described => described,
        }
    }

    /// Removes an object, and the directories that were there only for it. Errors: `NoBucket`, `NotFound`, `NotAsExpected`;
    /// `ParentIsObject` if the key leads through a symbolic link.
    pub async fn remove(
        &self,
        bucket: &str,
        key: &str,
        only_if: Option<Condition<'_>>,
    ) -> Result<(), Error> {
        let new = New {
            only_if,
            ..New::default()
        };
        if Key::parse(key).is_err() {
            self.bucket(bucket).await?;
            return Err(Error::NotFound);
        }
        match self.place(bucket, key, removal(), &new).await {
            Ok(_) => Ok(()),
            // Which of them is not there?
            Err(Refused {
                error: Error::NoBucket,
                ..
            }) => {
                self.bucket(bucket).await?;
                Err(Error::NotFound)
            }
            // `a` is no object where `a/b` is one, nor `a/b` where `a` is.
            Err(Refused {
                error: Error::IsDirectory,
                ..
            }) => Err(Error::NotFound),
            // Reads follow symbolic links and removals do not, so the key may still be there.
            Err(Refused {
                error: Error::ParentIsObject,
                ..
            }) => self.find(bucket, key).await.and(Err(Error::ParentIsObject)),
            Err(refused) => Err(refused.error),
        }
    }

    /// Sets an extended attribute of an object, without `user.`; an empty one goes.
    pub async fn note(&self, object: &Object, name: &str, value: Bytes) -> Result<(), Error> {
        self.set_xattr(Ino(object.attr.ino), name, value).await
    }
}

/// Why a command did not do what it was for.
pub(super) struct Refused {
    pub(super) error: Error,
    /// It will not take effect later either.
    pub(super) is_certain: bool,
    exceeds_inline_limit: bool,
}

impl From<Error> for Refused {
    fn from(error: Error) -> Self {
        Self {
            error,
            is_certain: true,
            exceeds_inline_limit: false,
        }
    }
}

impl From<ClientError> for Refused {
    fn from(error: ClientError) -> Self {
        let is_certain = matches!(
            error,
            ClientError::Verdict(_) | ClientError::Unavailable { .. } | ClientError::Refused(_)
        );
        Self {
            is_certain,
            exceeds_inline_limit: matches!(error, ClientError::Verdict(FsError::NotSupported)),
            error: match error {
                ClientError::Verdict(FsError::FileTooLarge) => Error::TooManyParts,
                error => error.into(),
            },
        }
    }
}

impl From<Refused> for Error {
    fn from(refused: Refused) -> Self {
        refused.error
    }
}
