//! Lets in whoever signs with a key, as far as it allows.

use std::sync::Arc;

use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Result, s3_error};

use super::{operations, signed_headers};
use crate::door::Asked;
use crate::keys::Keys;
use crate::objects::name::parameters;

/// What the service asks for keys.
pub(super) struct Guard(pub(super) Arc<Keys>);

#[async_trait::async_trait]
impl S3Auth for Guard {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        match self.0.find(access_key) {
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
        let operation = context.s3_op().name().to_owned();
        let key = context.credentials().map(|it| it.access_key.clone());
        if let Some(asked) = context.extensions_mut().get::<Asked>() {
            asked.set(operation.clone(), key.unwrap_or_default());
        }
        let said = context.headers().get("authorization");
        let is_old = said.is_some_and(|said| said.as_bytes().starts_with(b"AWS "))
            || context
                .uri()
                .query()
                .is_some_and(|query| query.contains("AWSAccessKeyId="));
        if is_old {
            return Err(s3_error!(
                InvalidRequest,
                "requests must be signed with AWS4-HMAC-SHA256"
            ));
        }
        let Some(credentials) = context.credentials() else {
            return Err(s3_error!(AccessDenied, "requests must be signed"));
        };
        let Some(holder) = self.0.find(&credentials.access_key) else {
            return Err(s3_error!(
                InvalidAccessKeyId,
                "the access token has been deleted"
            ));
        };
        let query: Vec<_> = parameters(context.uri().query().unwrap_or_default()).collect();
        signed_headers::check(&operation, &query, context.headers())?;
        operations::check(&operation, &query, context.headers())?;
        match holder.read_only && !operations::is_read(&operation) {
            true => Err(s3_error!(AccessDenied, "these credentials are read-only")),
            false => Ok(()),
        }
    }
}
