//! Objects: put, copy, delete, attributes and tags.

use futures::{StreamExt, TryStreamExt};
use md5::{Digest, Md5};
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use super::body::sent;
use super::conditions::{Reading, Writing};
use super::errors::{refusal, refusal_for, unsupported};
use super::headers::{self, etag, given, time};
use super::sums::{self, with_sums};
use super::xml::hide_controls;
use super::{Answer, Answers, http_status, object_parts};
use crate::objects::parts::PARTS_MAX;
use crate::objects::{Error, Key, New, Object};
use crate::validators::lists;

/// Objects that one request deletes at once.
const DELETED_AT_ONCE: usize = 64;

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
        let found = self.objects.find(bucket, key).await;
        found.map_err(|error| refusal_for(error, bucket, key))
    }

    /// Reads some bytes of an object. Returns their checksum as a line, and their MD5.
    pub(super) async fn checksum(
        &self,
        object: &Object,
        range: std::ops::Range<u64>,
        algorithm: &ChecksumAlgorithm,
    ) -> S3Result<(String, String)> {
        let (mut hasher, mut md5) = (sums::hasher_for(algorithm)?, Md5::new());
        if !range.is_empty() {
            let pieces = self.objects.read(object.clone(), range).await;
            let mut pieces = std::pin::pin!(pieces.map_err(refusal)?);
            while let Some(piece) = pieces.try_next().await.map_err(refusal)? {
                hasher.update(&piece);
                md5.update(&piece);
            }
        }
        Ok((
            sums::to_line(hasher.finalize()),
            hex::encode(md5.finalize()),
        ))
    }

    /// Describes the source of a copy with a checksum of `algorithm`, which may need all its bytes.
    async fn add_checksum(
        &self,
        source: &mut Object,
        algorithm: &ChecksumAlgorithm,
    ) -> S3Result<()> {
        if sums::algorithms(&source.sums).is_some_and(|it| it.contains(algorithm)) {
            return Ok(());
        }
        let (sum, md5) = self
            .checksum(source, 0..source.attr.size, algorithm)
            .await?;
        source.sums = sums::replace(&source.sums, &sum);
        // Checksums are stored only beside an ETag that names the content.
        if source.etag.ends_with("-0") {
            source.etag = md5;
        }
        if let Some(of_parts) = source.meta.get_mut(object_parts::CHECKSUMS) {
            of_parts.clear();
        }
        Ok(())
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
        destination: (&str, &str),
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
        let checked = self.objects.check_copy((bucket, key), destination);
        checked.map_err(refusal)?;
        reading.check_source(&object)?;
        Ok((object, format!("{bucket}/{key}")))
    }

    pub(super) async fn copy(
        &self,
        request: S3Request<CopyObjectInput>,
    ) -> Answer<CopyObjectOutput> {
        let writing = Writing::of(&request.headers)?;
        let reading = Reading::of_source(&request.headers)?;
        let mut ask = request.input;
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
        let (mut source, from) = self
            .source(&ask.copy_source, (&ask.bucket, &ask.key), reading)
            .await?;
        let is_itself = from == format!("{}/{}", ask.bucket, ask.key);
        if is_itself && !replaces {
            return Err(s3_error!(
                InvalidRequest,
                "copying an object onto itself requires x-amz-metadata-directive: REPLACE"
            ));
        }
        if let Some(algorithm) = &ask.checksum_algorithm {
            self.add_checksum(&mut source, algorithm).await?;
        }
        let of_request = |name: &str| match name {
            "tags" => retags,
            object_parts::CHECKSUMS => false,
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

    /// `if_match` is a list of ETags.
    pub(super) async fn delete(
        &self,
        ask: DeleteObjectInput,
        if_match: Option<String>,
    ) -> Answer<DeleteObjectOutput> {
        check_version(ask.version_id.as_deref())?;
        if ask.if_match_size.is_some() || ask.if_match_last_modified_time.is_some() {
            return Err(unsupported("conditions on size or time"));
        }
        let allows = |there: Option<&Object>| match (&if_match, there) {
            (Some(list), Some(there)) => lists(list, &there.etag),
            (Some(_), None) => false,
            (None, _) => true,
        };
        let only_if: Option<crate::objects::Condition<'_>> = if_match.is_some().then_some(&allows);
        match self.objects.remove(&ask.bucket, &ask.key, only_if).await {
            Ok(()) | Err(Error::NotFound) => {}
            Err(error) => return Err(refusal_for(error, &ask.bucket, &ask.key)),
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
                if_match_size: named.size,
                if_match_last_modified_time: named.last_modified_time,
                key: named.key.clone(),
                version_id: named.version_id.clone(),
                ..DeleteObjectInput::default()
            };
            let deleted = self.delete(ask, named.e_tag.map(ETag::into_value)).await;
            (named.key, named.version_id, deleted)
        });
        let outcomes: Vec<_> = deletions.buffered(DELETED_AT_ONCE).collect().await;
        let (mut deleted, mut errors) = (Vec::new(), Vec::new());
        for (key, version_id, outcome) in outcomes {
            let key = Some(hide_controls(key));
            match outcome {
                Ok(_) if quiet == Some(true) => {}
                Ok(_) => deleted.push(DeletedObject {
                    key,
                    version_id,
                    ..DeletedObject::default()
                }),
                Err(error) => errors.push(s3s::dto::Error {
                    code: Some(error.code().as_str().to_owned()),
                    key,
                    message: error.message().map(str::to_owned),
                    version_id,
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
