//! Creates a bucket and reads its settings with the AWS SDK.
//!
//! The SDK builds, signs and parses. The request layer sends, retries and classifies.

use std::time::Duration;

use aws_sdk_s3::config::http::{HttpRequest, HttpResponse};
use aws_sdk_s3::config::retry::RetryConfig;
use aws_sdk_s3::config::timeout::TimeoutConfig;
use aws_sdk_s3::config::{Credentials, IdentityCache, Region, StalledStreamProtectionConfig};
use aws_sdk_s3::error::{BoxError, ConnectorError, ProvideErrorMetadata, SdkError};
use aws_sdk_s3::primitives::SdkBody;
use aws_sdk_s3::types::{BucketVersioningStatus, CreateBucketConfiguration};
use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn,
};
use heliofs_proto::v1::StorageConfig;
use object_store::client::{HttpClient, HttpRequestBody};
use object_store::{Error, Result};

use super::{REGION_DEFAULT, Signed};
use crate::object::backend::cloud;
use crate::object::foreign;
use crate::object::requests::on_bucket;
use crate::{StoreError, StoreOptions};

/// Whoever creates a volume does not wait longer to learn what the bucket keeps.
const ASKED_WITHIN: Duration = Duration::from_secs(3);

/// Sends the SDK's requests with the bucket's own HTTP client.
#[derive(Clone, Debug)]
struct Transport(HttpClient);

impl Transport {
    async fn send(self, request: HttpRequest) -> Result<HttpResponse, BoxError> {
        let body = request
            .body()
            .bytes()
            .ok_or("the request's body is a stream")?;
        let body = HttpRequestBody::from(body.to_vec());
        let mut request = request.try_into_http1x()?.map(|_| body);
        if request.method() == reqwest::Method::PUT {
            let length = request.body().content_length();
            request
                .headers_mut()
                .insert("content-length", length.into());
        }
        let (head, body) = self.0.execute(request).await?.into_parts();
        let mut response =
            HttpResponse::new(head.status.into(), SdkBody::from(body.bytes().await?));
        *response.headers_mut() = head.headers.try_into()?;
        Ok(response)
    }
}

impl HttpConnector for Transport {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let sent = self.clone().send(request);
        HttpConnectorFuture::new(async move { sent.await.map_err(ConnectorError::io) })
    }
}

/// A client for one attempt, with the credentials that are current now.
async fn sdk(s3: &Signed) -> Result<aws_sdk_s3::Client> {
    let keys = s3.store.credentials().get_credential().await?;
    let keys = Credentials::new(
        &keys.key_id,
        &keys.secret_key,
        keys.token.clone(),
        None,
        "heliofs",
    );
    let transport = SharedHttpConnector::new(Transport(s3.client.clone()));
    let mut config = aws_sdk_s3::Config::builder()
        .behavior_version_latest()
        .http_client(http_client_fn(move |_, _| transport.clone()))
        .region(Region::new(s3.place.region.clone()))
        .credentials_provider(keys)
        .identity_cache(IdentityCache::no_cache())
        .force_path_style(!s3.place.host_style)
        .retry_config(RetryConfig::disabled())
        .timeout_config(TimeoutConfig::disabled())
        .stalled_stream_protection(StalledStreamProtectionConfig::disabled());
    config.set_endpoint_url(s3.place.endpoint.clone());
    Ok(aws_sdk_s3::Client::from_conf(config.build()))
}

fn status<E>(error: &SdkError<E>) -> Option<u16> {
    error.raw_response().map(|it| it.status().as_u16())
}

/// Gives an error of the SDK the form that the request layer classifies.
fn failure<E: std::error::Error + Send + Sync + 'static>(s3: &Signed, error: SdkError<E>) -> Error {
    let Some(response) = error.raw_response() else {
        return cloud::generic(error);
    };
    match (
        response.status().as_u16(),
        response.headers().get("x-amz-bucket-region"),
    ) {
        (300..=400, Some(region)) if region != s3.place.region => Error::Unauthenticated {
            path: String::new(),
            source: format!("the bucket is in region {region}; add --region {region}").into(),
        },
        (status, _) => {
            let body = String::from_utf8_lossy(response.body().bytes().unwrap_or_default());
            cloud::generic(format!("status code: {status}: {body}"))
        }
    }
}

async fn is_missing(s3: &Signed) -> Result<bool> {
    let request = sdk(s3).await?.head_bucket().bucket(&s3.place.bucket);
    let Err(error) = Box::pin(request.send()).await else {
        return Ok(false);
    };
    match status(&error) {
        Some(404) => Ok(true),
        Some(403) => Ok(false),
        // A store that sends no request IDs can be recognized only by the body of its 404.
        None if foreign::is_cause_of(&error) => {
            match s3.get(&[("list-type", "2"), ("max-keys", "1")]).await {
                Err(Error::NotFound { .. }) => Ok(true),
                listed => listed.map(|_| false),
            }
        }
        _ => Err(failure(s3, error)),
    }
}

async fn create(s3: &Signed) -> Result<()> {
    let mut request = sdk(s3).await?.create_bucket().bucket(&s3.place.bucket);
    let region = s3.place.region.as_str();
    if s3.place.is_amazon() && region != REGION_DEFAULT {
        let location = CreateBucketConfiguration::builder().location_constraint(region.into());
        request = request.create_bucket_configuration(location.build());
    }
    match Box::pin(request.send()).await {
        // Another command or an earlier attempt was faster. Not all servers say whose bucket it
        // is, but the first request for an object tells.
        Err(error)
            if error
                .code()
                .is_some_and(|it| it.starts_with("BucketAlready")) =>
        {
            Ok(())
        }
        created => created.map(drop).map_err(|error| failure(s3, error)),
    }
}

/// The bucket lacks a setting, the server does not know it, or the credentials may not read it.
fn is_unset<E>(error: &SdkError<E>) -> bool {
    matches!(status(error), Some(200..=405 | 501))
}

async fn is_versioned(s3: &Signed) -> Result<bool> {
    let request = sdk(s3).await?.get_bucket_versioning();
    match Box::pin(request.bucket(&s3.place.bucket).send()).await {
        Ok(found) => Ok(found.status == Some(BucketVersioningStatus::Enabled)),
        Err(error) if is_unset(&error) => Ok(false),
        Err(error) => Err(failure(s3, error)),
    }
}

async fn is_locked(s3: &Signed) -> Result<bool> {
    let request = sdk(s3).await?.get_object_lock_configuration();
    match Box::pin(request.bucket(&s3.place.bucket).send()).await {
        Ok(found) => Ok(found
            .object_lock_configuration
            .is_some_and(|it| it.rule.is_some())),
        Err(error) if is_unset(&error) => Ok(false),
        Err(error) => Err(failure(s3, error)),
    }
}

/// Creates the bucket unless it exists.
///
/// Errors: `Denied` (no right to create it, or another region), `Unavailable`. Credentials that may
/// not look at the bucket are no error, since the first request for an object tells more.
pub async fn create_bucket(
    config: &StorageConfig,
    options: &StoreOptions,
) -> Result<(), StoreError> {
    let (signed, bucket) = (Signed::open(config, options)?.0, &config.bucket);
    if on_bucket("check bucket", bucket, options, || is_missing(&signed)).await? {
        on_bucket("create bucket", bucket, options, || create(&signed)).await?;
        tracing::info!(bucket, "created the bucket");
    }
    Ok(())
}

/// Why deleted objects of the bucket still use space. This is advice, so a setting that cannot be
/// read is left out.
pub async fn keeps_deleted(config: &StorageConfig, options: &StoreOptions) -> Vec<&'static str> {
    let Ok((signed, _)) = Signed::open(config, options) else {
        return Vec::new();
    };
    let bucket = &config.bucket;
    let versioned = on_bucket("check bucket", bucket, options, || is_versioned(&signed));
    let locked = on_bucket("check bucket", bucket, options, || is_locked(&signed));
    let (versioned, locked) = tokio::join!(
        tokio::time::timeout(ASKED_WITHIN, versioned),
        tokio::time::timeout(ASKED_WITHIN, locked)
    );
    let versions = matches!(versioned, Ok(Ok(true))).then_some(
        "the bucket keeps versions of deleted objects: add a lifecycle rule that expires \
         noncurrent versions and delete markers",
    );
    let lock = matches!(locked, Ok(Ok(true)))
        .then_some("the bucket's Object Lock keeps deleted objects until their retention ends");
    versions.into_iter().chain(lock).collect()
}
