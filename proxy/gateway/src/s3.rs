//! S3 over [`crate::objects`].
//!
//! - `keys`: who may ask; `signed_headers`, `operations`: requests that are rejected before they run
//! - `buckets`, `content`, `listing`, `uploads`: what is answered; what the volume has no such thing of is refused, never ignored
//! - `body`, `conditions`, `headers`, `sums`: what requests say besides; `errors`: refusals by their S3 names

mod body;
mod buckets;
mod conditions;
mod content;
mod errors;
mod headers;
mod keys;
mod listing;
mod operations;
mod signed_headers;
mod sums;
mod uploads;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::*;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{S3, S3Request, S3Response, S3Result, s3_error};

use crate::keys::Keys;
use crate::objects::Objects;

/// Longest file of a browser's form, which the library keeps in memory. A presigned PUT takes longer ones.
const FORM_BYTES_MAX: u64 = 256 << 20;

/// Answers S3 requests.
#[derive(Clone)]
struct Answers {
    objects: Arc<Objects>,
}

/// The S3 service of a volume for those who have one of the `keys`. `domains`: buckets may be named in front of these.
///
/// Errors: a domain that is none.
pub fn service(
    objects: Arc<Objects>,
    keys: &Arc<Keys>,
    domains: &[String],
) -> Result<S3Service, String> {
    let mut builder = S3ServiceBuilder::new(Answers { objects });
    let mut config = S3Config::default();
    config.post_object_max_file_size = FORM_BYTES_MAX;
    builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
    builder.set_auth(keys::Guard(Arc::clone(keys)));
    builder.set_access(keys::Guard(Arc::clone(keys)));
    if !domains.is_empty() {
        let host = s3s::host::MultiDomain::new(domains.iter().cloned());
        builder.set_host(host.map_err(|error| error.to_string())?);
    }
    Ok(builder.build())
}

/// Answers a request, with what the library leaves undone.
pub(crate) async fn answer(service: &S3Service, request: Request) -> Response {
    let answered = match body::check_deletion(request).await {
        Ok(request) => service.call(request.map(s3s::Body::http_body_unsync)).await,
        Err(refusal) => refusal
            .to_http_response()
            .map_err(|error| s3s::HttpError::new(error.into())),
    };
    match answered {
        Ok(mut response) => {
            // The library says 200 to a HEAD of a part.
            if response.headers().contains_key("content-range") && response.status() == 200 {
                *response.status_mut() = http_status(206);
            }
            response.map(|body| Body::new(errors::explained(body)))
        }
        Err(error) => {
            tracing::warn!(error = %s3s::StdError::from(error), "cannot respond to a request");
            http_status(500).into_response()
        }
    }
}

type Answer<T> = S3Result<S3Response<T>>;

#[async_trait::async_trait]
impl S3 for Answers {
    async fn list_buckets(
        &self,
        request: S3Request<ListBucketsInput>,
    ) -> Answer<ListBucketsOutput> {
        self.buckets(request.input).await
    }

    async fn create_bucket(
        &self,
        request: S3Request<CreateBucketInput>,
    ) -> Answer<CreateBucketOutput> {
        self.make_bucket(request.input).await
    }

    async fn head_bucket(&self, request: S3Request<HeadBucketInput>) -> Answer<HeadBucketOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Ok(S3Response::new(HeadBucketOutput::default()))
    }

    async fn delete_bucket(
        &self,
        request: S3Request<DeleteBucketInput>,
    ) -> Answer<DeleteBucketOutput> {
        let removed = self.objects.remove_bucket(&request.input.bucket).await;
        removed.map_err(errors::refusal)?;
        Ok(S3Response::with_status(
            DeleteBucketOutput::default(),
            http_status(204),
        ))
    }

    async fn get_bucket_location(
        &self,
        request: S3Request<GetBucketLocationInput>,
    ) -> Answer<GetBucketLocationOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Ok(S3Response::new(GetBucketLocationOutput::default()))
    }

    async fn get_bucket_versioning(
        &self,
        request: S3Request<GetBucketVersioningInput>,
    ) -> Answer<GetBucketVersioningOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Ok(S3Response::new(GetBucketVersioningOutput::default()))
    }

    async fn get_bucket_acl(
        &self,
        request: S3Request<GetBucketAclInput>,
    ) -> Answer<GetBucketAclOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Ok(S3Response::new(GetBucketAclOutput {
            grants: Some(buckets::grants()),
            owner: Some(buckets::owner()),
        }))
    }

    async fn get_object_acl(
        &self,
        request: S3Request<GetObjectAclInput>,
    ) -> Answer<GetObjectAclOutput> {
        content::check_version(request.input.version_id.as_deref())?;
        self.find(&request.input.bucket, &request.input.key).await?;
        Ok(S3Response::new(GetObjectAclOutput {
            grants: Some(buckets::grants()),
            owner: Some(buckets::owner()),
            ..GetObjectAclOutput::default()
        }))
    }

    async fn list_objects(
        &self,
        request: S3Request<ListObjectsInput>,
    ) -> Answer<ListObjectsOutput> {
        self.list(request.input).await
    }

    async fn list_objects_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> Answer<ListObjectsV2Output> {
        self.list_v2(request.input).await
    }

    async fn list_object_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> Answer<ListObjectVersionsOutput> {
        self.list_versions(request.input).await
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> Answer<GetObjectOutput> {
        self.get(request.input).await
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> Answer<HeadObjectOutput> {
        self.head(request.input).await
    }

    async fn get_object_attributes(
        &self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> Answer<GetObjectAttributesOutput> {
        self.attributes(request.input).await
    }

    async fn put_object(&self, request: S3Request<PutObjectInput>) -> Answer<PutObjectOutput> {
        self.put(request).await
    }

    async fn copy_object(&self, request: S3Request<CopyObjectInput>) -> Answer<CopyObjectOutput> {
        self.copy(request).await
    }

    async fn delete_object(
        &self,
        request: S3Request<DeleteObjectInput>,
    ) -> Answer<DeleteObjectOutput> {
        self.delete(request.input).await
    }

    async fn delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> Answer<DeleteObjectsOutput> {
        self.delete_many(request.input).await
    }

    async fn get_object_tagging(
        &self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> Answer<GetObjectTaggingOutput> {
        content::check_version(request.input.version_id.as_deref())?;
        let found = self.find(&request.input.bucket, &request.input.key).await?;
        Ok(S3Response::new(GetObjectTaggingOutput {
            tag_set: headers::tags(&found),
            version_id: None,
        }))
    }

    async fn put_object_tagging(
        &self,
        request: S3Request<PutObjectTaggingInput>,
    ) -> Answer<PutObjectTaggingOutput> {
        content::check_version(request.input.version_id.as_deref())?;
        let PutObjectTaggingInput {
            bucket,
            key,
            tagging,
            ..
        } = request.input;
        self.tag(&bucket, &key, tagging.tag_set).await?;
        Ok(S3Response::new(PutObjectTaggingOutput::default()))
    }

    async fn delete_object_tagging(
        &self,
        request: S3Request<DeleteObjectTaggingInput>,
    ) -> Answer<DeleteObjectTaggingOutput> {
        content::check_version(request.input.version_id.as_deref())?;
        let DeleteObjectTaggingInput { bucket, key, .. } = request.input;
        self.tag(&bucket, &key, Vec::new()).await?;
        Ok(S3Response::with_status(
            DeleteObjectTaggingOutput::default(),
            http_status(204),
        ))
    }

    async fn create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> Answer<CreateMultipartUploadOutput> {
        self.begin(request.input).await
    }

    async fn upload_part(&self, request: S3Request<UploadPartInput>) -> Answer<UploadPartOutput> {
        self.part(request).await
    }

    async fn upload_part_copy(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> Answer<UploadPartCopyOutput> {
        self.part_copy(request.input).await
    }

    async fn list_parts(&self, request: S3Request<ListPartsInput>) -> Answer<ListPartsOutput> {
        self.parts(request.input).await
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Answer<CompleteMultipartUploadOutput> {
        self.complete(request).await
    }

    async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> Answer<AbortMultipartUploadOutput> {
        self.abort(request.input).await
    }

    async fn list_multipart_uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> Answer<ListMultipartUploadsOutput> {
        self.uploads(request.input).await
    }

    // What is refused because nobody has set it, which is always so.

    async fn get_bucket_cors(
        &self,
        request: S3Request<GetBucketCorsInput>,
    ) -> Answer<GetBucketCorsOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Err(s3_error!(NoSuchCORSConfiguration))
    }

    async fn get_bucket_encryption(
        &self,
        request: S3Request<GetBucketEncryptionInput>,
    ) -> Answer<GetBucketEncryptionOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Err(s3_error!(ServerSideEncryptionConfigurationNotFoundError))
    }

    async fn get_bucket_lifecycle_configuration(
        &self,
        request: S3Request<GetBucketLifecycleConfigurationInput>,
    ) -> Answer<GetBucketLifecycleConfigurationOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Err(s3_error!(NoSuchLifecycleConfiguration))
    }

    async fn get_bucket_policy(
        &self,
        request: S3Request<GetBucketPolicyInput>,
    ) -> Answer<GetBucketPolicyOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Err(s3_error!(NoSuchBucketPolicy))
    }

    async fn get_bucket_tagging(
        &self,
        request: S3Request<GetBucketTaggingInput>,
    ) -> Answer<GetBucketTaggingOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Err(s3_error!(NoSuchTagSet))
    }

    async fn get_bucket_website(
        &self,
        request: S3Request<GetBucketWebsiteInput>,
    ) -> Answer<GetBucketWebsiteOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Err(s3_error!(NoSuchWebsiteConfiguration))
    }

    async fn get_object_lock_configuration(
        &self,
        request: S3Request<GetObjectLockConfigurationInput>,
    ) -> Answer<GetObjectLockConfigurationOutput> {
        self.look_at_bucket(&request.input.bucket).await?;
        Err(s3_error!(ObjectLockConfigurationNotFoundError))
    }
}

fn http_status(code: u16) -> axum::http::StatusCode {
    axum::http::StatusCode::from_u16(code).expect("the code is one of HTTP's")
}
