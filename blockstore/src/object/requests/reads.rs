//! GET and HEAD. An attempt includes the body of the response.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::{Attributes, GetOptions, GetRange, GetResult, ObjectMeta};

use super::{Object, Pending, Requests, Target, temporary};
use crate::StoreError;
use crate::object::body;
use crate::object::fault::{Fault, as_error, classify};
use crate::object::foreign::{self, Expiration, OfObject};

/// A slow request is hedged one second later for this many bytes of its length.
const HEDGE_BYTES_PER_SECOND: u64 = 4 << 20;
/// One of this many requests may be hedged, so that a slow store does not get twice the load.
const HEDGE_EVERY: u64 = 10;

/// Bytes of an object, and what the object was when they were read.
pub(in crate::object) struct Content {
    pub(in crate::object) bytes: Bytes,
    pub(in crate::object) meta: ObjectMeta,
    pub(in crate::object) attributes: Attributes,
}

impl Requests {
    /// Reads an object or a range of it, of about `length` bytes. `None` means that the object
    /// ends before the range begins.
    pub(in crate::object) fn get<'a>(
        &'a self,
        target: &'a dyn Target,
        range: Option<GetRange>,
        length: u64,
    ) -> Pending<'a, Option<Content>> {
        Box::pin(async move {
            let attempt = || self.get_hedged(target, range.clone(), length);
            let found = self.run("get", target.key(), length, attempt).await?;
            let length = found.as_ref().map_or(0, |it| it.bytes.len());
            self.metrics.gets.inc();
            self.metrics.get_bytes.inc_by(length as u64);
            Ok(found)
        })
    }

    /// Reads a small object whole. `None` means that it does not exist.
    pub(in crate::object) async fn find(
        &self,
        object: &Object,
    ) -> Result<Option<Content>, StoreError> {
        match self.get(object, None, 0).await {
            Err(StoreError::NotFound { .. }) => Ok(None),
            found => found,
        }
    }

    /// Sends a second request if the first takes long, and returns the first success.
    async fn get_hedged(
        &self,
        target: &dyn Target,
        range: Option<GetRange>,
        length: u64,
    ) -> Result<Option<Content>, StoreError> {
        let mut first = std::pin::pin!(get_once(target.locate(), range.clone()));
        let Some(after) = self.hedge_after else {
            return first.await;
        };
        let after = after + Duration::from_secs(length / HEDGE_BYTES_PER_SECOND);
        if let Ok(found) = tokio::time::timeout(after, &mut first).await {
            return found;
        }
        let metrics = &self.metrics;
        if metrics.hedged_gets.get() * HEDGE_EVERY > metrics.gets.get() + HEDGE_EVERY {
            return first.await;
        }
        metrics.hedged_gets.inc();
        let mut second = std::pin::pin!(get_once(target.locate(), range));
        tokio::select! {
            found = &mut first => if found.is_ok() { found } else { second.await },
            found = &mut second => if found.is_ok() { found } else { first.await },
        }
    }

    /// Passes the pieces of `range` to `take` as they arrive, each with the object's length. A
    /// retry continues after the last piece.
    pub(in crate::object) fn stream<'a>(
        &'a self,
        target: &'a dyn Target,
        range: Range<u64>,
        take: &'a (dyn Fn(u64, Bytes) + Send + Sync),
    ) -> Pending<'a, ()> {
        Box::pin(async move {
            let (next, length) = (AtomicU64::new(range.start), range.end - range.start);
            let attempt = || stream_once(target.locate(), &next, range.end, take);
            self.run("get", target.key(), length, attempt).await?;
            self.metrics.gets.inc();
            let passed = next.load(Ordering::Relaxed) - range.start;
            self.metrics.get_bytes.inc_by(passed);
            Ok(())
        })
    }

    /// The object's attributes, or `None` if it does not exist.
    pub(in crate::object) fn head<'a>(
        &'a self,
        object: &'a Object,
    ) -> Pending<'a, Option<ObjectMeta>> {
        let attempt = move || async move { Ok(head_once(object).await?.map(|it| it.meta)) };
        self.run("head", object.key(), 0, attempt)
    }

    /// The headers that are stored with the object, or `None` if it does not exist.
    pub(in crate::object) fn headers<'a>(
        &'a self,
        object: &'a Object,
    ) -> Pending<'a, Option<Attributes>> {
        let attempt = move || async move { Ok(head_once(object).await?.map(|it| it.attributes)) };
        self.run("head", object.key(), 0, attempt)
    }
}

async fn send(object: &Object, mut options: GetOptions) -> object_store::Result<GetResult> {
    options.extensions.insert(OfObject);
    let backend = object.client.backend();
    let found = backend.store.get_opts(&object.path, options).await?;
    if let Some(Expiration(text)) = found.extensions.get() {
        object.client.expiration.get_or_init(|| text.clone());
    }
    Ok(found)
}

async fn head_once(object: &Object) -> Result<Option<GetResult>, StoreError> {
    let head = GetOptions {
        head: true,
        ..GetOptions::default()
    };
    let found = match send(object, head).await {
        // Some stores identify themselves only in the body of a 404, and a HEAD gets no body.
        Err(error) if foreign::is_cause_of(&error) => send(object, GetOptions::default()).await,
        found => found,
    };
    match found.map_err(|error| as_error("head", object.path.as_ref(), error)) {
        Ok(found) => Ok(Some(found)),
        Err(StoreError::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The response with its body unread, or `None` if the object ends before the range begins.
async fn open(object: &Object, range: Option<GetRange>) -> Result<Option<GetResult>, StoreError> {
    let (key, is_ranged) = (object.path.as_ref(), range.is_some());
    let options = GetOptions {
        range,
        ..GetOptions::default()
    };
    let found = send(object, options).await;
    match found.map_err(|error| classify("get", key, error)) {
        Ok(found) => Ok(Some(found)),
        Err(Fault::OutOfRange) if is_ranged => Ok(None),
        Err(fault) => Err(fault.into_error("get", key)),
    }
}

/// The HTTP client does not always report a body that the connection cut short.
fn check_length(object: &Object, received: u64, promised: &Range<u64>) -> Result<(), StoreError> {
    let promised = promised.end - promised.start;
    if received == promised {
        return Ok(());
    }
    let detail = format!("the body ended after {received} of {promised} bytes");
    Err(temporary("get", &object.path, &detail))
}

async fn get_once(object: Object, range: Option<GetRange>) -> Result<Option<Content>, StoreError> {
    let Some(found) = open(&object, range).await? else {
        return Ok(None);
    };
    let (meta, promised) = (found.meta.clone(), found.range.clone());
    let attributes = found.attributes.clone();
    let bytes = body::collect(found).await;
    let bytes = bytes.map_err(|error| as_error("get", object.path.as_ref(), error))?;
    check_length(&object, bytes.len() as u64, &promised)?;
    Ok(Some(Content {
        bytes,
        meta,
        attributes,
    }))
}

async fn stream_once(
    object: Object,
    next: &AtomicU64,
    end: u64,
    take: &(dyn Fn(u64, Bytes) + Send + Sync),
) -> Result<(), StoreError> {
    let start = next.load(Ordering::Relaxed);
    // The previous attempt may have failed after its last byte.
    if start >= end {
        return Ok(());
    }
    let Some(found) = open(&object, Some(GetRange::Bounded(start..end))).await? else {
        return Ok(());
    };
    let (object_bytes, promised) = (found.meta.size, found.range.clone());
    let failed = |error| as_error("get", object.path.as_ref(), error);
    let mut pieces = found.into_stream();
    while let Some(piece) = pieces.try_next().await.map_err(failed)? {
        next.fetch_add(piece.len() as u64, Ordering::Relaxed);
        take(object_bytes, piece);
    }
    check_length(&object, next.load(Ordering::Relaxed) - start, &promised)
}
