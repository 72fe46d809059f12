//! Multipart uploads.

use std::sync::Arc;

use bytes::Bytes;
use object_store::multipart::PartId;
use object_store::{GetRange, MultipartId};
use tokio::sync::Mutex;

use super::{Object, Pending, Requests, Target, removed};
use crate::object::backend::{Backend, Paged, azure};
use crate::object::fault::{Fault, as_error, classify};
use crate::{Kind, StoreError};

/// An object that is being stored in parts; it appears when it is finished.
#[derive(Debug)]
pub struct Upload {
    object: Object,
    session: Mutex<Session>,
}

// The session is only ever replaced as a whole, so a panic cannot leave it inconsistent.
impl std::panic::UnwindSafe for Upload {}
impl std::panic::RefUnwindSafe for Upload {}

/// An upload as the store knows it.
#[derive(Clone, Debug)]
struct Session {
    /// All requests of an upload must use the checksum algorithm that it began with.
    backend: Arc<Backend>,
    store: Arc<dyn Paged>,
    id: MultipartId,
}

/// A part that is stored.
#[derive(Clone, Debug)]
pub struct Part {
    id: PartId,
    length: u64,
    checksum: u32,
}

impl Requests {
    pub(in crate::object) fn begin(&self, object: Object) -> Pending<'_, Upload> {
        Box::pin(async move {
            let session = Mutex::new(self.open_session(&object).await?);
            Ok(Upload { object, session })
        })
    }

    async fn open_session(&self, object: &Object) -> Result<Session, StoreError> {
        let backend = object.client.backend();
        let remote = backend.remote.as_ref().ok_or_else(|| {
            StoreError::Invalid("this storage type has no multipart uploads".to_owned())
        })?;
        let (store, path) = (Arc::clone(&remote.paged), &object.path);
        let attempt = || async {
            let attributes = (!remote.describes_at_end).then(|| object.attributes.clone());
            let options = attributes.unwrap_or_default().into();
            let begun = store.create_multipart_opts(path, options).await;
            begun.map_err(|error| as_error("begin", path.as_ref(), error))
        };
        let id = self.run("begin", object.key(), 0, attempt).await?;
        Ok(Session { backend, store, id })
    }

    /// Object Lock lets an upload begin without checksums, and then rejects all of its parts.
    async fn restart_with_checksums(
        &self,
        upload: &Upload,
        rejected: &Session,
    ) -> Result<Session, StoreError> {
        let mut session = upload.session.lock().await;
        // Another rejected part may have been faster.
        if Arc::ptr_eq(&session.backend, &rejected.backend) {
            upload.object.client.add_checksums(&rejected.backend)?;
            *session = self.open_session(&upload.object).await?;
            if let Err(error) = self.abort_session(&upload.object, rejected).await {
                tracing::warn!(%error, "an empty multipart upload remains in the bucket");
            }
        }
        Ok(session.clone())
    }

    /// `None` means that the store requires a checksum.
    fn send_part<'a>(
        &'a self,
        object: &'a Object,
        session: &'a Session,
        index: usize,
        bytes: &'a Bytes,
    ) -> Pending<'a, Option<PartId>> {
        let (Session { store, id, .. }, path) = (session, &object.path);
        let attempt = move || async move {
            let stored = store.put_part(path, id, index, bytes.clone().into()).await;
            match stored.map_err(|error| classify("put part", path.as_ref(), error)) {
                Ok(id) => Ok(Some(id)),
                Err(Fault::NoChecksum) => Ok(None),
                Err(fault) => Err(fault.into_error("put part", path.as_ref())),
            }
        };
        self.run("put part", object.key(), bytes.len() as u64, attempt)
    }

    pub(in crate::object) fn put_part<'a>(
        &'a self,
        upload: &'a Upload,
        index: usize,
        bytes: Bytes,
    ) -> Pending<'a, Part> {
        Box::pin(async move {
            let (object, length) = (&upload.object, bytes.len() as u64);
            let session = upload.session.lock().await.clone();
            let mut id = self.send_part(object, &session, index, &bytes).await?;
            if id.is_none() {
                let session = self.restart_with_checksums(upload, &session).await?;
                id = self.send_part(object, &session, index, &bytes).await?;
            }
            let id = id.ok_or_else(|| Fault::NoChecksum.into_error("put part", &object.key()))?;
            self.metrics.put_bytes.inc_by(length);
            Ok(Part {
                id,
                length,
                checksum: crc32fast::hash(&bytes),
            })
        })
    }

    pub(in crate::object) fn finish<'a>(
        &'a self,
        upload: &'a Upload,
        parts: Vec<Part>,
    ) -> Pending<'a, ()> {
        Box::pin(async move {
            let session = upload.session.lock().await.clone();
            let (object, Session { store, id, .. }) = (&upload.object, &session);
            let ids: Vec<_> = parts.iter().map(|part| part.id.clone()).collect();
            let attempt = || async {
                let done = store.complete_multipart(&object.path, id, ids.clone());
                let done = azure::completing(&object.attributes, done).await;
                done.map_err(|error| as_error("finish", object.path.as_ref(), error))
            };
            if let Err(error) = self.run("finish", object.key(), 0, attempt).await {
                // An attempt whose response was lost may have finished it.
                if error.kind() != Kind::NotFound || !self.consists_of(object, &parts).await? {
                    return Err(error);
                }
            }
            self.metrics.puts.inc();
            Ok(())
        })
    }

    /// Reads the object back. An older one may have the same length, and the ETag of an encrypted
    /// object cannot be predicted.
    async fn consists_of(&self, object: &Object, parts: &[Part]) -> Result<bool, StoreError> {
        let total: u64 = parts.iter().map(|part| part.length).sum();
        if self.head(object).await?.is_none_or(|it| it.size != total) {
            return Ok(false);
        }
        let mut start = 0;
        for part in parts {
            if part.length == 0 {
                continue;
            }
            let range = GetRange::Bounded(start..start + part.length);
            let found = self.get(object, Some(range), part.length).await?;
            if found.is_none_or(|it| crc32fast::hash(&it.bytes) != part.checksum) {
                return Ok(false);
            }
            start += part.length;
        }
        Ok(true)
    }

    pub(in crate::object) fn abort<'a>(&'a self, upload: &'a Upload) -> Pending<'a, ()> {
        Box::pin(async move {
            let session = upload.session.lock().await.clone();
            self.abort_session(&upload.object, &session).await
        })
    }

    fn abort_session<'a>(&'a self, object: &'a Object, session: &'a Session) -> Pending<'a, ()> {
        let Session { store, id, .. } = session;
        self.run("abort", object.key(), 0, move || async move {
            let aborted = store.abort_multipart(&object.path, id).await;
            removed(aborted.map_err(|it| as_error("abort", object.path.as_ref(), it))).map(drop)
        })
    }
}
