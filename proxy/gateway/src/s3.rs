//! S3 over [`crate::objects`].
//!
//! - `keys`: who may ask; `signatures`, `signed_headers`, `operations`: requests that are rejected before they run
//! - `buckets`, `content`, `reads`, `listing`, `uploads`: what is answered; what the volume has no such thing of is refused, never ignored
//! - `hosts`, `detour`, `form`, `chunks`, `xml`: what s3s would reject, or keep in memory; `cors`: browsers
//! - `body`, `conditions`, `headers`, `query`, `sums`: what requests say besides; `errors`: refusals by their S3 names

mod body;
mod buckets;
mod chunks;
mod conditions;
mod content;
pub(crate) mod cors;
mod detour;
mod errors;
mod form;
mod headers;
mod hosts;
mod keys;
mod listing;
mod object_parts;
mod operations;
mod query;
mod reads;
mod signatures;
mod signed_headers;
mod sums;
mod uploads;
mod xml;

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::*;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{S3, S3Request, S3Response, S3Result, s3_error};

use self::detour::{Detour, restore, restore_source};
pub(crate) use self::signatures::is_signed;
use self::xml::Document;
use crate::door::{Scheme, origin};
use crate::keys::Keys;
use crate::objects::Objects;

/// The largest file of a form that s3s keeps in memory, if a program calls the service itself.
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
    let (answers, hosts) = (Answers { objects }, hosts::Hosts::new(domains)?);
    let builder = || {
        let mut builder = S3ServiceBuilder::new(answers.clone());
        let mut config = S3Config::default();
        config.post_object_max_file_size = FORM_BYTES_MAX;
        config.xml_max_body_size = xml::BYTES_MAX;
        // Uploads may take the detour, and the operations check their sizes themselves.
        (
            config.custom_route_max_body_size,
            config.put_object_max_size,
        ) = (None, None);
        config.normalize_content_length = false;
        config.unsigned_amz_header_allowlist = signed_headers::EXEMPT.map(String::from).into();
        // The checks before s3s go by the method and the query, so `x-id` must not choose.
        config.operation_id_routing = false;
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        let guard = keys::Guard {
            keys: Arc::clone(keys),
            objects: Arc::clone(&answers.objects),
        };
        builder.set_auth(guard.clone());
        builder.set_access(guard);
        builder.set_validation(hosts::Directories);
        // Without a parser, s3s explains what is wrong with a virtual-hosted-style request.
        if !domains.is_empty() {
            builder.set_host(hosts.clone());
        }
        builder
    };
    let (mut first_pass, second_pass) = (builder(), builder().build());
    first_pass.set_route(Detour {
        answers,
        keys: Arc::clone(keys),
        hosts,
        second_pass,
    });
    Ok(first_pass.build())
}

/// Answers the request `id`, with what the library leaves undone.
pub(crate) async fn answer(service: &S3Service, mut request: Request, id: &str) -> Response {
    form::mark(&mut request);
    let checked = signatures::check(&request).and_then(|()| sums::check_trailer(request.headers()));
    if let Err(error) = checked {
        return errors::respond(error, id);
    }
    let payload = request.headers().get("x-amz-content-sha256");
    if payload.is_some_and(|it| it.as_bytes().starts_with(b"STREAMING-")) {
        request = request.map(chunks::bound);
    }
    let mut query = request.uri().query().unwrap_or_default().split('&');
    let asks_for_attributes = query.any(|it| matches!(it, "attributes" | "attributes="));
    let document = Document::default();
    request.extensions_mut().insert(document.clone());
    let request = request.map(|body| s3s::Body::http_body_unsync(document.watch(body)));
    let mut response = match service.call(request).await {
        Ok(response) => response,
        Err(error) => {
            tracing::warn!(error = %s3s::StdError::from(error), "cannot respond to a request");
            return errors::respond(s3_error!(InternalError), id);
        }
    };
    if response.status() == 500
        && let Some(error) = document.failure()
    {
        return errors::respond(error, id);
    }
    // The library says 200 to a HEAD of a part.
    if response.headers().contains_key("content-range") && response.status() == 200 {
        *response.status_mut() = http_status(206);
    }
    // The library quotes every ETag, but S3 does not quote that of GetObjectAttributes.
    if asks_for_attributes && let Some(xml) = response.body().bytes() {
        let xml = String::from_utf8_lossy(&xml).replace("<ETag>\"", "<ETag>");
        *response.body_mut() = xml.replace("\"</ETag>", "</ETag>").into();
    }
    errors::finish(response, id)
}

/// The response to the request `id`, whose headers are too long.
pub(crate) fn reject_headers(why: String, id: &str) -> Response {
    errors::respond(s3_error!(RequestHeaderSectionTooLarge, "{why}"), id)
}

/// The URL of a request, without its query.
fn url<T>(request: &S3Request<T>) -> String {
    let scheme = Scheme::of(&request.extensions).unwrap_or("http");
    origin(scheme, &request.uri, &request.headers) + request.uri.path()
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
        Ok(S3Response::new(HeadBucketOutput {
            // Any region is accepted, and GetBucketLocation names this one.
            bucket_region: Some("us-east-1".to_owned()),
            ..HeadBucketOutput::default()
        }))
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
        self.get(restore(request)).await
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> Answer<HeadObjectOutput> {
        self.head(restore(request)).await
    }

    async fn get_object_attributes(
        &self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> Answer<GetObjectAttributesOutput> {
        self.attributes(request.input).await
    }

    async fn put_object(&self, request: S3Request<PutObjectInput>) -> Answer<PutObjectOutput> {
        self.put(restore(request)).await
    }

    async fn copy_object(
        &self,
        mut request: S3Request<CopyObjectInput>,
    ) -> Answer<CopyObjectOutput> {
        restore_source(&mut request.input.copy_source, &request.extensions);
        self.copy(restore(request)).await
    }

    async fn delete_object(
        &self,
        request: S3Request<DeleteObjectInput>,
    ) -> Answer<DeleteObjectOutput> {
        let request = restore(request);
        let if_match = conditions::as_sent(&request.headers, "if-match");
        self.delete(request.input, if_match).await
    }

    async fn delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> Answer<DeleteObjectsOutput> {
        Document::check(&request.extensions, &request.headers)?;
        self.delete_many(request.input).await
    }

    async fn get_object_tagging(
        &self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> Answer<GetObjectTaggingOutput> {
        content::check_version(request.input.version_id.as_deref())?;
        let found = self.find(&request.input.bucket, &request.input.key).await?;
        let shown = |tag: Tag| Tag {
            key: tag.key.map(xml::hide_controls),
            value: tag.value.map(xml::hide_controls),
        };
        Ok(S3Response::new(GetObjectTaggingOutput {
            tag_set: headers::tags(&found).into_iter().map(shown).collect(),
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
        self.begin(restore(request)).await
    }

    async fn upload_part(&self, request: S3Request<UploadPartInput>) -> Answer<UploadPartOutput> {
        self.part(restore(request)).await
    }

    async fn upload_part_copy(
        &self,
        mut request: S3Request<UploadPartCopyInput>,
    ) -> Answer<UploadPartCopyOutput> {
        restore_source(&mut request.input.copy_source, &request.extensions);
        self.part_copy(restore(request)).await
    }

    async fn list_parts(&self, request: S3Request<ListPartsInput>) -> Answer<ListPartsOutput> {
        self.parts(request.input).await
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Answer<CompleteMultipartUploadOutput> {
        self.complete(restore(request)).await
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

    async fn get_bucket_cors(
        &self,
        request: S3Request<GetBucketCorsInput>,
    ) -> Answer<GetBucketCorsOutput> {
        let rules = self.cors(&request.input.bucket).await;
        match rules.map_err(errors::refusal)? {
            None => Err(s3_error!(NoSuchCORSConfiguration)),
            cors_rules => Ok(S3Response::new(GetBucketCorsOutput { cors_rules })),
        }
    }

    async fn put_bucket_cors(
        &self,
        request: S3Request<PutBucketCorsInput>,
    ) -> Answer<PutBucketCorsOutput> {
        Document::check(&request.extensions, &request.headers)?;
        let input = request.input;
        self.set_cors(&input.bucket, Some(input.cors_configuration))
            .await?;
        Ok(S3Response::new(PutBucketCorsOutput::default()))
    }

    async fn delete_bucket_cors(
        &self,
        request: S3Request<DeleteBucketCorsInput>,
    ) -> Answer<DeleteBucketCorsOutput> {
        self.set_cors(&request.input.bucket, None).await?;
        Ok(S3Response::new(DeleteBucketCorsOutput::default()))
    }

    // What is refused because nobody has set it, which is always so.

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
