//! Lets in whoever signs with a key, as far as it allows.

use std::sync::Arc;

use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Result, s3_error};

use super::detour::Verified;
use super::xml::Document;
use super::{operations, signed_headers};
use crate::door::Asked;
use crate::keys::Keys;
use crate::objects::name::parameters;
use crate::objects::{Error, Objects};

/// What the service asks for keys.
#[derive(Clone)]
pub(super) struct Guard {
    pub(super) keys: Arc<Keys>,
    pub(super) objects: Arc<Objects>,
}

#[async_trait::async_trait]
impl S3Auth for Guard {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        match self.keys.find(access_key) {
            Some(holder) => Ok(SecretKey::from(holder.secret)),
            None => Err(s3_error!(
                InvalidAccessKeyId,
                "no access token has this name"
            )),
        }
    }
}

#[async_trait::async_trait]
impl S3Access for Guard {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let extensions = context.extensions_mut();
        let verified = extensions.get::<Verified>().cloned();
        let asked = extensions.get::<Asked>().cloned().unwrap_or_default();
        let document = extensions.get::<Document>().cloned().unwrap_or_default();
        let (key, uri, headers) = match &verified {
            Some(it) => (it.access_key.as_ref(), &it.uri, &it.headers),
            None => {
                let key = context.credentials().map(|it| &it.access_key);
                (key, context.uri(), context.headers())
            }
        };
        let operation = match &verified {
            Some(verified) if verified.is_form => "PostObject",
            _ => context.s3_op().name(),
        };
        asked.set(operation.to_owned(), key.cloned().unwrap_or_default());
        // `signatures::check` rejects these earlier, unless a program calls the service itself.
        let said = headers.get("authorization");
        let is_old = said.is_some_and(|said| said.as_bytes().starts_with(b"AWS "))
            || uri
                .query()
                .is_some_and(|query| query.contains("AWSAccessKeyId="));
        if is_old {
            return Err(s3_error!(
                InvalidRequest,
                "requests must be signed with AWS4-HMAC-SHA256"
            ));
        }
        let Some(key) = key else {
            return Err(s3_error!(AccessDenied, "requests must be signed"));
        };
        let Some(holder) = self.keys.find(key) else {
            return Err(s3_error!(
                InvalidAccessKeyId,
                "the access token has been deleted"
            ));
        };
        let query: Vec<_> = parameters(uri.query().unwrap_or_default()).collect();
        signed_headers::check(operation, &query, headers)?;
        operations::check(operation, &query, headers)?;
        if !operations::is_read(operation)
            && let Some(why) = self.objects.write_rejection(&holder)
        {
            return Err(s3_error!(AccessDenied, "{why}"));
        }
        if let Some(bucket) = context.s3_path().get_bucket_name() {
            self.check_bucket_name(operation, bucket).await?;
        }
        if operations::has_document(operation) {
            document.begin(&self.objects, headers).await?;
        }
        Ok(())
    }
}

impl Guard {
    /// A name that S3 does not allow is invalid unless a directory has it. Path-style requests have
    /// always been able to use upper case and underscores, so those cost no lookup.
    async fn check_bucket_name(&self, operation: &str, bucket: &str) -> S3Result<()> {
        let is_valid = match operation {
            "CreateBucket" => s3s::path::check_bucket_name(bucket),
            _ => bucket
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b"._-".contains(&it)),
        };
        if is_valid || self.objects.bucket(bucket).await.err() != Some(Error::NoBucket) {
            return Ok(());
        }
        Err(s3_error!(
            InvalidBucketName,
            "The specified bucket is not valid. A new bucket needs a name of 3 to 63 lower-case \
             letters, digits, dots and hyphens."
        ))
    }
}
