//! [`PlainBucket`]: objects of a bucket under their own keys, whoever wrote them. For `heliofs sync`.

mod headers;
mod ordered;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use heliofs_proto::v1::StorageConfig;
use object_store::path::Path;
use object_store::{Attribute, Attributes, GetRange, ObjectMeta, PutMode};

#[doc(hidden)]
pub use self::headers::Headers;
pub(super) use self::headers::escape_values;
use self::ordered::Pages;
use super::backend::layout;
use super::fault::Fault;
use super::listing::From;
use super::requests::{Client, Cursor, Object, Put, Requests, boxed};
pub use super::requests::{Part, Upload};
use super::s3::S3Place;
use crate::metrics::Metrics;
use crate::{StoreError, StoreOptions};

/// What a listing says of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlainObject {
    /// Its key below the place that was listed.
    pub key: String,
    /// Its length.
    pub bytes: u64,
    /// When it was stored, nanoseconds since 1970 by the server's clock; many servers count whole seconds.
    pub modified: i64,
}

/// Bytes of an object, and what the object was when they were read.
#[derive(Clone, Debug)]
pub struct Piece {
    /// The bytes.
    pub bytes: Bytes,
    /// The length of the whole object.
    pub object_bytes: u64,
    /// The server's name for this content of the object.
    pub etag: Option<String>,
}

/// All objects below a place of a bucket. Keys are relative to it; the empty key is the object of the place's own name.
///
/// Requests are tried again as those of [`super::Bucket`].
#[derive(Clone, Debug)]
pub struct PlainBucket {
    client: Arc<Client>,
    requests: Arc<Requests>,
    service: &'static str,
    place: S3Place,
    /// Those of every new object.
    attributes: Attributes,
}

impl PlainBucket {
    /// Opens the bucket and prefix that `config` names in S3, Azure or GCS. Sends nothing.
    /// On S3 and GCS, all new objects get its storage class.
    ///
    /// Errors: `Invalid`.
    pub fn open(config: &StorageConfig, options: &StoreOptions) -> Result<Self, StoreError> {
        let service = match layout::Layout::of(&config.storage).service {
            layout::AZURE => layout::AZURE,
            layout::GCS => layout::GCS,
            _ => "s3",
        };
        let config = StorageConfig {
            storage: service.to_owned(),
            ..config.clone()
        };
        let client = Client::open(&config, options)?;
        let place = client.backend().remote.as_ref().map(|it| it.place.clone());
        let place = place.expect("S3, Azure and GCS are remote");
        Path::parse(&place.prefix)
            .map_err(|error| StoreError::Invalid(format!("`{}`: {error}", config.bucket)))?;
        let metrics = Arc::new(Metrics::new(&place.bucket, options.registry.as_ref()));
        let mut attributes = Attributes::new();
        if !config.storage_class.is_empty() && service != layout::AZURE {
            attributes.insert(Attribute::StorageClass, config.storage_class.into());
        }
        Ok(Self {
            client,
            requests: Arc::new(Requests::new(options, metrics)),
            service,
            place,
            attributes,
        })
    }

    /// Where it is.
    pub fn place(&self) -> &S3Place {
        &self.place
    }

    /// The same bucket, another place of it.
    #[must_use]
    pub fn at(&self, prefix: &str) -> Self {
        let mut other = self.clone();
        prefix.clone_into(&mut other.place.prefix);
        other
    }

    /// The key in the bucket.
    pub fn key(&self, key: &str) -> String {
        match (self.place.prefix.as_str(), key) {
            ("", key) => key.to_owned(),
            (prefix, "") => prefix.to_owned(),
            (prefix, key) => format!("{prefix}/{key}"),
        }
    }

    /// Exactly the key, or an error where `object_store` would put something else in its place.
    fn object(&self, key: &str) -> Result<Object, StoreError> {
        let whole = self.key(key);
        // Azure turns a backslash into a slash and may drop a final dot, so two keys would collide.
        let is_altered = |name: &str| name.contains('\\') || name.ends_with('.');
        if self.service == layout::AZURE && whole.split('/').any(is_altered) {
            return Err(StoreError::Invalid(format!(
                "Azure cannot store `{whole}`, because a name has a backslash or ends with a dot"
            )));
        }
        match Path::parse(&whole) {
            Ok(path) if path.as_ref() == whole && !whole.is_empty() => Ok(Object {
                attributes: self.attributes.clone(),
                ..self.client.object(path)
            }),
            Ok(_) => Err(StoreError::Invalid(format!(
                "`{whole}` is not a valid object key"
            ))),
            Err(error) => Err(StoreError::Invalid(error.to_string())),
        }
    }

    /// Objects below the place in the order of the bytes of their keys. Ends with the first error.
    /// An empty object `dir/` stands for a directory, and is left out.
    ///
    /// Errors: `Denied`, `Unavailable`; `Invalid` for a server that knows no order. `left_out` is told of keys that are not usable: an
    /// empty name between slashes, `..`, control characters.
    pub fn list(
        &self,
        from: Option<From>,
        left_out: impl Fn(&str) + Send + Sync + 'static,
    ) -> BoxStream<'static, Result<PlainObject, StoreError>> {
        let prefix = match self.place.prefix.as_str() {
            "" => String::new(),
            prefix => format!("{prefix}/"),
        };
        let strip = prefix.len();
        let from = from.map(|from| From {
            key: format!("{prefix}{}", from.key),
            ..from
        });
        let pages = Pages {
            bucket: self.clone(),
            left_out: Box::new(move |key| left_out(key.get(strip..).unwrap_or(key))),
        };
        futures::stream::once(pages.in_order(prefix, from))
            .try_flatten()
            .map_ok(move |mut object| {
                object.key.drain(..strip.min(object.key.len()));
                object
            })
            .boxed()
    }

    /// Whether the place has an object or the marker of a directory. It is not a stable API.
    ///
    /// Errors: `Denied`, `Unavailable`.
    #[doc(hidden)]
    pub async fn exists(&self) -> Result<bool, StoreError> {
        let mut cursor = Cursor::below(&self.place.prefix);
        while !cursor.has_ended() {
            let page = self.requests.page(&self.client, &mut cursor).await?;
            if !page.objects.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the server is a `heliofs gateway` of any release. It is not a stable API.
    ///
    /// Errors: `Denied` if the place may not be listed, `Unavailable`.
    #[doc(hidden)]
    pub async fn is_gateway(&self) -> Result<bool, StoreError> {
        if self.service != "s3" {
            return Ok(false);
        }
        // Only the headers matter, and a page with an unusable key would lose them.
        let mut cursor = Cursor::new(&self.key(".heliofs-probe."), None);
        let page = self.requests.page(&self.client, &mut cursor).await?;
        Ok(page.is_of_gateway)
    }

    /// What lies under the key; `None` when nothing does.
    ///
    /// Errors: `Denied`, `Unavailable`, `Invalid`.
    pub async fn head(&self, key: &str) -> Result<Option<PlainObject>, StoreError> {
        boxed(async move {
            let found = self.requests.head(&self.object(key)?).await?;
            Ok(found.map(|meta| PlainObject {
                key: key.to_owned(),
                ..described(&meta)
            }))
        })
        .await
    }

    /// An object, or bytes `range` of it.
    ///
    /// Errors: `NotFound`, `Denied`, `Unavailable`, `Invalid` (no such range).
    pub async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<Piece, StoreError> {
        Ok(self.get_with_headers(key, range).await?.0)
    }

    /// Like [`PlainBucket::get`]. It is not a stable API.
    #[doc(hidden)]
    pub async fn get_with_headers(
        &self,
        key: &str,
        range: Option<Range<u64>>,
    ) -> Result<(Piece, Headers), StoreError> {
        boxed(async move {
            let length = range.as_ref().map_or(0, |range| range.end - range.start);
            let (object, range) = (self.object(key)?, range.map(GetRange::Bounded));
            let found = self.requests.get(&object, range, length).await?;
            let found = found.ok_or_else(|| Fault::OutOfRange.into_error("get", &self.key(key)))?;
            let piece = Piece {
                bytes: found.bytes,
                object_bytes: found.meta.size,
                etag: found.meta.e_tag,
            };
            Ok((piece, Headers::of(&found.attributes)))
        })
        .await
    }

    /// The headers of an object. A missing object has none. It is not a stable API.
    #[doc(hidden)]
    pub async fn headers(&self, key: &str) -> Result<Headers, StoreError> {
        boxed(async move {
            let found = self.requests.headers(&self.object(key)?).await?;
            Ok(Headers::of(&found.unwrap_or_default()))
        })
        .await
    }

    /// The same place, where new objects get these headers. It is not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn with_headers(&self, headers: &Headers) -> Self {
        let mut other = self.clone();
        headers.add_to(&mut other.attributes, self.service == layout::AZURE);
        other
    }

    /// Stores an object in one request, replacing what lies there.
    ///
    /// Errors: `Denied`, `Unavailable` (may or may not be stored), `Invalid`.
    pub async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        boxed(async move {
            let (object, length) = (self.object(key)?, bytes.len() as u64);
            let how = Put::Exactly(PutMode::Overwrite);
            self.requests.put(&object, bytes.into(), &how).await?;
            self.requests.metrics.puts.inc();
            self.requests.metrics.put_bytes.inc_by(length);
            Ok(())
        })
        .await
    }

    /// Begins an object that is stored in parts.
    ///
    /// Errors: as of [`PlainBucket::put`].
    pub async fn begin(&self, key: &str) -> Result<Upload, StoreError> {
        boxed(async move { self.requests.begin(self.object(key)?).await }).await
    }

    /// Stores part `index` (from 0; at most 10,000 parts, all but the last of one length of at least 5 MiB).
    ///
    /// Errors: as of [`PlainBucket::put`].
    pub async fn put_part(
        &self,
        upload: &Upload,
        index: usize,
        bytes: Bytes,
    ) -> Result<Part, StoreError> {
        self.requests.put_part(upload, index, bytes).await
    }

    /// The object appears, whole, with the parts in their order.
    ///
    /// Errors: as of [`PlainBucket::put`]; `NotFound` when the upload is gone and the object does
    /// not consist of these parts.
    pub async fn finish(&self, upload: &Upload, parts: Vec<Part>) -> Result<(), StoreError> {
        self.requests.finish(upload, parts).await
    }

    /// Drops what was stored of an object that will not be finished.
    ///
    /// Errors: `Denied`, `Unavailable`; the server keeps the parts then.
    pub async fn abort(&self, upload: &Upload) -> Result<(), StoreError> {
        self.requests.abort(upload).await
    }

    /// Deletes an object; one that does not exist is deleted already.
    ///
    /// Errors: `Denied`, `Unavailable`, `Invalid`.
    pub async fn delete(&self, key: &str) -> Result<(), StoreError> {
        boxed(async move { self.requests.delete(&self.object(key)?).await }).await
    }
}

fn described(meta: &ObjectMeta) -> PlainObject {
    PlainObject {
        key: meta.location.to_string(),
        bytes: meta.size,
        modified: meta.last_modified.timestamp_nanos_opt().unwrap_or(0),
    }
}
