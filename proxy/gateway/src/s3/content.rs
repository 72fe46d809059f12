//! Objects: get, put, copy, delete.

use axum::http::HeaderMap;
use futures::StreamExt;
use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};

use super::body::sent;
use super::conditions::{Reading, Writing, is_resumable, names};
use super::errors::{refusal, unsupported};
use super::headers::{self, Shown, etag, given, time};
use super::sums::{self, with_sums};
use super::{Answer, Answers, http_status, object_parts};
use crate::objects::parts::PARTS_MAX;
use crate::objects::{Error, Key, New, Object};

/// Objects that one request deletes at once.
const DELETED_AT_ONCE: usize = 64;

/// 304, with what says which object it is.
fn not_modified(object: &Object) -> S3Error {
    let mut error = s3_error!(NotModified);
    let mut headers = HeaderMap::new();
    if let Ok(etag) = format!("\"{}\"", object.etag).parse() {
        headers.insert("etag", etag);
    }
    error.set_headers(headers);
    error
}

fn failed(_: &Object) -> S3Error {
    s3_error!(
        PreconditionFailed,
        "the source object does not match the request's precondition"
    )
}

/// The only version that an object has.
pub(super) fn check_version(version: Option<&str>) -> S3Result<()> {
    match version {
        None | Some("" | "null") => Ok(()),
        Some(_) => Err(s3_error!(
            NoSuchVersion,
            "versioning is not supported: the only version ID is null"
        )),
    }
}

/// What both GET and HEAD answer.
macro_rules! described {
    ($output:ident, $object:expr, $range:expr, $sums:expr) => {{
        let (object, range): (&Object, &Option<std::ops::Range<u64>>) = ($object, $range);
        let (shown, size) = (Shown(object), object.attr.size);
        let sums: Checksum = $sums;
        let length = range.as_ref().map_or(size, |range| range.end - range.start);
        with_sums!(
            $output {
                accept_ranges: Some("bytes".to_owned()),
                cache_control: shown.header("cache-control"),
                content_disposition: shown.header("content-disposition"),
                content_encoding: shown.header("content-encoding"),
                content_language: shown.header("content-language"),
                content_length: i64::try_from(length).ok(),
                content_range: range.as_ref().map(|range| {
                    format!(
                        "bytes {}-{}/{size}",
                        range.start,
                        range.end.saturating_sub(1)
                    )
                }),
                content_type: shown.content_type(),
                checksum_type: sums.checksum_type.clone(),
                e_tag: etag(&object.etag),
                last_modified: Some(time(object.attr.mtime)),
                metadata: shown.metadata(),
            },
            sums
        )
    }};
}

/// The checksum of what a response carries, if the request asks for it. A byte range has none.
fn wanted_sums(
    object: &Object,
    mode: Option<ChecksumMode>,
    part: Option<i32>,
    is_partial: bool,
) -> S3Result<Checksum> {
    if mode.is_none_or(|mode| mode.as_str() != ChecksumMode::ENABLED) {
        return Ok(Checksum::default());
    }
    Ok(match (part, object.parts().len()) {
        (None, _) if is_partial => Checksum::default(),
        (None, _) | (_, 0) => sums::from_line(&object.sums),
        (Some(part), count) => {
            object_parts::checksum(object, number(part)? as usize - 1, count).unwrap_or_default()
        }
    })
}

/// The bytes that a request wants, if not all, and of how many parts the object was made, if it asks for one.
fn wanted(
    object: &Object,
    range: Option<Range>,
    part: Option<i32>,
) -> S3Result<(Option<std::ops::Range<u64>>, Option<i32>)> {
    let size = object.attr.size;
    let Some(part) = part else {
        let range = range.map(|range| range.check(size)).transpose()?;
        return Ok((range, None));
    };
    if range.is_some() {
        return Err(s3_error!(
            InvalidRequest,
            "Cannot specify both Range header and partNumber query parameter"
        ));
    }
    let number = number(part)?;
    let parts = object.parts();
    if parts.is_empty() && number == 1 {
        return Ok(((size > 0).then_some(0..size), None));
    }
    match parts.get(number as usize - 1) {
        Some(range) => Ok((Some(range.clone()), i32::try_from(parts.len()).ok())),
        None => {
            let Ok(code) = "InvalidPartNumber".parse::<s3s::S3ErrorCode>();
            let text = "The requested partnumber is not satisfiable";
            let mut error = S3Error::with_message(code, text);
            error.set_status_code(http_status(416));
            Err(error)
        }
    }
}

/// The number of a part. Errors: `InvalidArgument`.
pub(super) fn number(given: i32) -> S3Result<u32> {
    match u32::try_from(given) {
        Ok(number @ 1..=PARTS_MAX) => Ok(number),
        _ => Err(s3_error!(
            InvalidArgument,
            "Part number must be an integer between 1 and {PARTS_MAX}, inclusive"
        )),
    }
}

impl Answers {
    pub(super) async fn find(&self, bucket: &str, key: &str) -> S3Result<Object> {
        self.objects.find(bucket, key).await.map_err(refusal)
    }

    pub(super) async fn get(
        &self,
        mut ask: GetObjectInput,
        headers: &HeaderMap,
    ) -> Answer<GetObjectOutput> {
        check_version(ask.version_id.as_deref())?;
        let location = self.objects.location(&ask.bucket, &ask.key).await;
        if let Some(location) = location.map_err(refusal)? {
            return Ok(S3Response::new(GetObjectOutput {
                content_length: i64::try_from(location.len()).ok(),
                e_tag: etag("location"),
                last_modified: Some(time(0)),
                body: Some(s3s::Body::from(location).into()),
                ..GetObjectOutput::default()
            }));
        }
        let object = self.find(&ask.bucket, &ask.key).await?;
        let reading = Reading {
            if_match: ask.if_match.take(),
            if_none_match: ask.if_none_match.take(),
            if_modified_since: ask.if_modified_since.take(),
            if_unmodified_since: ask.if_unmodified_since.take(),
        };
        reading.check(&object, not_modified)?;
        let size = object.attr.size;
        let (range, parts) = wanted(
            &object,
            ask.range.filter(|_| is_resumable(headers, &object)),
            ask.part_number,
        )?;
        let mut output = described!(
            GetObjectOutput,
            &object,
            &range,
            wanted_sums(&object, ask.checksum_mode, ask.part_number, range.is_some())?
        );
        output.parts_count = parts;
        output.tag_count = i32::try_from(headers::tags(&object).len())
            .ok()
            .filter(|tags| *tags > 0);
        let status = range.is_some().then(|| http_status(206));
        // These would replace the `response-expires` of the request.
        let untyped = ask
            .response_expires
            .is_none()
            .then(|| Shown(&object).untyped());
        let wanted = range.unwrap_or(0..size);
        if !wanted.is_empty() {
            let bytes = self.objects.read(object, wanted).await.map_err(refusal)?;
            output.body = Some(StreamingBlob::wrap(bytes));
        }
        let mut response = S3Response::new(output);
        response.status = status;
        response.headers = untyped.unwrap_or_default();
        Ok(response)
    }

    pub(super) async fn head(
        &self,
        mut ask: HeadObjectInput,
        headers: &HeaderMap,
    ) -> Answer<HeadObjectOutput> {
        check_version(ask.version_id.as_deref())?;
        let location = self.objects.location(&ask.bucket, &ask.key).await;
        if let Some(location) = location.map_err(refusal)? {
            return Ok(S3Response::new(HeadObjectOutput {
                content_length: i64::try_from(location.len()).ok(),
                e_tag: etag("location"),
                last_modified: Some(time(0)),
                ..HeadObjectOutput::default()
            }));
        }
        let object = self.find(&ask.bucket, &ask.key).await?;
        let reading = Reading {
            if_match: ask.if_match.take(),
            if_none_match: ask.if_none_match.take(),
            if_modified_since: ask.if_modified_since.take(),
            if_unmodified_since: ask.if_unmodified_since.take(),
        };
        reading.check(&object, not_modified)?;
        let (range, parts) = wanted(
            &object,
            ask.range.filter(|_| is_resumable(headers, &object)),
            ask.part_number,
        )?;
        let mut output = described!(
            HeadObjectOutput,
            &object,
            &range,
            wanted_sums(&object, ask.checksum_mode, ask.part_number, range.is_some())?
        );
        output.parts_count = parts;
        let mut response = S3Response::new(output);
        response.status = range.is_some().then(|| http_status(206));
        response.headers = Shown(&object).untyped();
        Ok(response)
    }

    pub(super) async fn attributes(
        &self,
        ask: GetObjectAttributesInput,
    ) -> Answer<GetObjectAttributesOutput> {
        check_version(ask.version_id.as_deref())?;
        let object = self.find(&ask.bucket, &ask.key).await?;
        let wants = |name: &str| {
            let mut wanted = ask
                .object_attributes
                .iter()
                .flat_map(|it| it.as_str().split(','));
            wanted.any(|it| it.trim() == name)
        };
        let sums = sums::from_line(&object.sums);
        Ok(S3Response::new(GetObjectAttributesOutput {
            checksum: (wants(ObjectAttributes::CHECKSUM) && sums != Checksum::default())
                .then_some(sums),
            e_tag: etag(&object.etag).filter(|_| wants(ObjectAttributes::ETAG)),
            last_modified: Some(time(object.attr.mtime)),
            object_parts: object_parts::describe(&object, ask.part_number_marker, ask.max_parts)
                .filter(|_| wants(ObjectAttributes::OBJECT_PARTS)),
            object_size: i64::try_from(object.attr.size)
                .ok()
                .filter(|_| wants(ObjectAttributes::OBJECT_SIZE)),
            storage_class: wants(ObjectAttributes::STORAGE_CLASS)
                .then(|| StorageClass::from_static(StorageClass::STANDARD)),
            ..GetObjectAttributesOutput::default()
        }))
    }

    pub(super) async fn put(
        &self,
        mut request: S3Request<PutObjectInput>,
    ) -> Answer<PutObjectOutput> {
        let sent = sent!(request);
        let mut input = request.input;
        if input.write_offset_bytes.is_some() {
            return Err(unsupported("appending to objects"));
        }
        // What can't be put is refused before its body comes.
        Key::parse(&input.key).map_err(refusal)?;
        let meta = given!(input, &request.headers).keep()?;
        let writing = Writing::of(&request.headers)?;
        let (written, sums) = self.receive(sent).await?;
        let allows = |there: Option<&Object>| writing.allows(there);
        let new = New {
            meta,
            sums: sums::to_line(sums.clone()),
            only_if: writing.is_given().then_some(&allows),
        };
        let put = self.objects.put(&input.bucket, &input.key, &written, &new);
        let put = match put.await {
            Ok(put) => put,
            Err(error) => {
                return Err(writing
                    .refusal(error, &self.objects, &input.bucket, &input.key)
                    .await);
            }
        };
        Ok(S3Response::new(with_sums!(
            PutObjectOutput {
                checksum_type: sums::from_line(&new.sums).checksum_type,
                e_tag: etag(&put.etag),
            },
            sums
        )))
    }

    /// The object that a copy is made of, and its bucket and key.
    pub(super) async fn source(
        &self,
        source: &CopySource,
        reading: Reading,
    ) -> S3Result<(Object, String)> {
        let CopySource::Bucket {
            bucket,
            key,
            version_id,
        } = source
        else {
            return Err(unsupported("access points"));
        };
        check_version(version_id.as_deref())?;
        let object = self.find(bucket, key).await?;
        reading.check(&object, failed)?;
        Ok((object, format!("{bucket}/{key}")))
    }

    pub(super) async fn copy(
        &self,
        request: S3Request<CopyObjectInput>,
    ) -> Answer<CopyObjectOutput> {
        let writing = Writing::of(&request.headers)?;
        let mut ask = request.input;
        let reading = Reading {
            if_match: ask.copy_source_if_match.take(),
            if_none_match: ask.copy_source_if_none_match.take(),
            if_modified_since: ask.copy_source_if_modified_since.take(),
            if_unmodified_since: ask.copy_source_if_unmodified_since.take(),
        };
        let is_replaced = |directive: Option<&str>| match directive {
            None | Some("COPY") => Ok(false),
            Some("REPLACE") => Ok(true),
            Some(_) => Err(s3_error!(
                InvalidArgument,
                "a directive must be COPY or REPLACE"
            )),
        };
        let replaces = is_replaced(ask.metadata_directive.as_ref().map(|it| it.as_str()))?;
        let retags = is_replaced(ask.tagging_directive.as_ref().map(|it| it.as_str()))?;
        let given = given!(ask, &request.headers).keep()?;
        let (source, from) = self.source(&ask.copy_source, reading).await?;
        let is_itself = from == format!("{}/{}", ask.bucket, ask.key);
        if is_itself && !replaces {
            return Err(s3_error!(
                InvalidRequest,
                "copying an object onto itself requires x-amz-metadata-directive: REPLACE"
            ));
        }
        let of_request = |name: &str| match name {
            "tags" => retags,
            _ => replaces,
        };
        let kept = source
            .meta
            .clone()
            .into_iter()
            .filter(|(name, _)| !of_request(name));
        let given = given.into_iter().filter(|(name, _)| of_request(name));
        let allows = |there: Option<&Object>| writing.allows(there);
        let new = New {
            meta: kept.chain(given).collect(),
            sums: source.sums.clone(),
            only_if: writing.is_given().then_some(&allows),
        };
        let (bucket, key) = (&ask.bucket, &ask.key);
        let copied = match is_itself {
            true => self.objects.describe(&source, bucket, key, &new).await,
            false => self.objects.copy(&source, bucket, key, &new).await,
        };
        let copied = match copied {
            Ok(copied) => copied,
            Err(error) => return Err(writing.refusal(error, &self.objects, bucket, key).await),
        };
        let sums = sums::from_line(&copied.sums);
        Ok(S3Response::new(CopyObjectOutput {
            copy_object_result: Some(with_sums!(
                CopyObjectResult {
                    checksum_type: sums.checksum_type.clone(),
                    e_tag: etag(&copied.etag),
                    last_modified: Some(time(copied.attr.mtime)),
                },
                sums
            )),
            ..CopyObjectOutput::default()
        }))
    }

    pub(super) async fn delete(&self, ask: DeleteObjectInput) -> Answer<DeleteObjectOutput> {
        check_version(ask.version_id.as_deref())?;
        if ask.if_match_size.is_some() || ask.if_match_last_modified_time.is_some() {
            return Err(unsupported("conditions on size or time"));
        }
        let allows = |there: Option<&Object>| match (&ask.if_match, there) {
            (Some(condition), Some(there)) => names(condition, there),
            (Some(_), None) => false,
            (None, _) => true,
        };
        let only_if: Option<crate::objects::Condition<'_>> =
            ask.if_match.is_some().then_some(&allows);
        match self.objects.remove(&ask.bucket, &ask.key, only_if).await {
            Ok(()) | Err(Error::NotFound) => {}
            Err(error) => return Err(refusal(error)),
        }
        Ok(S3Response::with_status(
            DeleteObjectOutput::default(),
            http_status(204),
        ))
    }

    pub(super) async fn delete_many(&self, ask: DeleteObjectsInput) -> Answer<DeleteObjectsOutput> {
        let Delete { objects, quiet } = ask.delete;
        if !(1..=1000).contains(&objects.len()) {
            return Err(s3_error!(
                MalformedXML,
                "the request must name 1 to 1000 keys"
            ));
        }
        self.look_at_bucket(&ask.bucket).await?;
        let bucket = &ask.bucket;
        let deletions = futures::stream::iter(objects).map(|named| async move {
            let ask = DeleteObjectInput {
                bucket: bucket.clone(),
                if_match: named.e_tag.map(ETagCondition::ETag),
                if_match_size: named.size,
                if_match_last_modified_time: named.last_modified_time,
                key: named.key.clone(),
                version_id: named.version_id,
                ..DeleteObjectInput::default()
            };
            (named.key, self.delete(ask).await)
        });
        let outcomes: Vec<_> = deletions.buffered(DELETED_AT_ONCE).collect().await;
        let (mut deleted, mut errors) = (Vec::new(), Vec::new());
        for (key, outcome) in outcomes {
            let key = Some(key);
            match outcome {
                Ok(_) if quiet == Some(true) => {}
                Ok(_) => deleted.push(DeletedObject {
                    key,
                    ..DeletedObject::default()
                }),
                Err(error) => errors.push(s3s::dto::Error {
                    code: Some(error.code().as_str().to_owned()),
                    key,
                    message: error.message().map(str::to_owned),
                    version_id: None,
                }),
            }
        }
        Ok(S3Response::new(DeleteObjectsOutput {
            deleted: Some(deleted),
            errors: Some(errors),
            request_charged: None,
        }))
    }

    /// Gives an object other tags. Its content stays what it is.
    pub(super) async fn tag(&self, bucket: &str, key: &str, tags: TagSet) -> S3Result<()> {
        let tags = headers::join_tags(&tags)?;
        let object = self.find(bucket, key).await?;
        self.objects
            .note(&object, "tags", tags.into())
            .await
            .map_err(refusal)
    }
}
