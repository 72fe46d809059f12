//! PUT and DELETE.

use bytes::Bytes;
use object_store::{ObjectStoreExt, PutMode, PutOptions, PutPayload, UpdateVersion};

use super::{Object, Pending, Requests, Target, removed, temporary};
use crate::StoreError;
use crate::object::fault::{Fault, as_error, classify};

/// How an object is stored.
pub(in crate::object) enum Put {
    /// An object of a volume that replaces any other.
    Replace,
    /// An object of a volume that must not exist yet, as far as the store can check that.
    /// `AlreadyExists` may be the effect of an earlier attempt.
    New,
    /// In this mode, with one request for each attempt. A condition is never dropped.
    Exactly(PutMode),
}

impl Requests {
    /// Stores an object with one request, and returns its version.
    pub(in crate::object) fn put<'a>(
        &'a self,
        target: &'a dyn Target,
        payload: PutPayload,
        how: &'a Put,
    ) -> Pending<'a, UpdateVersion> {
        let length = payload.content_length() as u64;
        let attempt = move || put_once(target.locate(), payload.clone(), how);
        self.run("put", target.key(), length, attempt)
    }

    /// Stores `bytes`, which no other put may have, if `condition` holds. Returns the new version,
    /// or `None` if the put certainly had no effect. After an error, the outcome is unknown.
    pub(in crate::object) fn put_if<'a>(
        &'a self,
        object: &'a Object,
        bytes: Bytes,
        condition: PutMode,
    ) -> Pending<'a, Option<UpdateVersion>> {
        Box::pin(async move {
            let (how, mut attempts) = (Put::Exactly(condition), 0);
            let attempt = || {
                attempts += 1;
                put_once(object.clone(), bytes.clone().into(), &how)
            };
            let length = bytes.len() as u64;
            match self.run("put", object.key(), length, attempt).await {
                Err(StoreError::AlreadyExists { .. } | StoreError::NotFound { .. }) => {}
                other => return other.map(Some),
            }
            if attempts == 1 {
                return Ok(None);
            }
            // An earlier attempt may have succeeded, and may have been overwritten since.
            match self.find(object).await? {
                Some(found) if found.bytes == bytes => Ok(Some(UpdateVersion {
                    e_tag: found.meta.e_tag,
                    version: found.meta.version,
                })),
                _ => Err(temporary(
                    "put",
                    &object.path,
                    "an attempt failed, and another writer has changed the object, so the \
                     outcome is unknown",
                )),
            }
        })
    }

    /// Deletes an object. One that does not exist counts as deleted.
    pub(in crate::object) fn delete<'a>(&'a self, target: &'a dyn Target) -> Pending<'a, ()> {
        Box::pin(async move {
            let attempt = || delete_once(target.locate());
            let was_there = self.run("delete", target.key(), 0, attempt).await?;
            self.metrics.deletes.inc_by(u64::from(was_there));
            Ok(())
        })
    }
}

async fn put_once(
    object: Object,
    payload: PutPayload,
    how: &Put,
) -> Result<UpdateVersion, StoreError> {
    object.check_open("put")?;
    let Object { client, path, .. } = &object;
    let backend = client.backend();
    let is_guarded = matches!(how, Put::New) && client.has_conditions();
    let stored = match how {
        Put::Exactly(mode) => {
            let mut options = PutOptions::from(mode.clone());
            options.attributes = object.attributes.clone();
            let stored = async {
                backend.prepare(path).await?;
                backend.store.put_opts(path, payload, options).await
            };
            stored.await
        }
        Put::New if is_guarded => backend.put(path, payload, PutMode::Create).await,
        Put::New | Put::Replace => backend.put(path, payload, PutMode::Overwrite).await,
    };
    let detail = match stored.map_err(|error| classify("put", path.as_ref(), error)) {
        // If the bucket has moved meanwhile, the object may have come too late to be copied.
        Ok(stored) => return object.check_open("put").map(|()| stored.into()),
        Err(Fault::NoConditions) if is_guarded => {
            client.drop_conditions();
            "the object store does not support conditional puts"
        }
        Err(Fault::NoChecksum) => {
            client.add_checksums(&backend)?;
            "the bucket's Object Lock requires a checksum with each put"
        }
        Err(fault) => return Err(fault.into_error("put", path.as_ref())),
    };
    Err(temporary("put", path, detail))
}

async fn delete_once(object: Object) -> Result<bool, StoreError> {
    object.check_open("delete")?;
    let deleted = object.client.backend().store.delete(&object.path).await;
    let was_there = removed(deleted.map_err(|it| as_error("delete", object.path.as_ref(), it)))?;
    object.check_open("delete")?;
    Ok(was_there)
}
