//! Uploads in parts.

use s3s::dto::*;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

use super::body::sent;
use super::conditions::{Reading, Writing};
use super::content::number;
use super::errors::{refusal, refusal_for, with_fields};
use super::headers::{etag, given, time};
use super::sums::{self, joined, with_sums};
use super::xml::hide_controls;
use super::{Answer, Answers, buckets, http_status, object_parts};
use crate::objects::name::escape;
use crate::objects::parts::{self, Part as Stored, Upload};
use crate::objects::{Error, Object};

/// Uploads, or parts, of one answer.
const COUNT_MAX: i32 = 1000;

impl Answers {
    pub(super) async fn begin(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> Answer<CreateMultipartUploadOutput> {
        let mut ask = request.input;
        let meta = given!(ask, &request.headers).keep()?;
        let sum = joined::wanted(ask.checksum_algorithm.as_ref(), ask.checksum_type.as_ref())?;
        let (checksum_algorithm, checksum_type) = joined::shown(&sum);
        let id = self
            .objects
            .begin_upload(&ask.bucket, &ask.key, meta, sum)
            .await
            .map_err(refusal)?;
        Ok(S3Response::new(CreateMultipartUploadOutput {
            bucket: Some(hide_controls(ask.bucket)),
            checksum_algorithm,
            checksum_type,
            key: Some(hide_controls(ask.key)),
            upload_id: Some(id),
            ..CreateMultipartUploadOutput::default()
        }))
    }

    async fn upload(&self, bucket: &str, key: &str, id: &str) -> S3Result<Upload> {
        match self.objects.upload(bucket, key, id).await {
            Err(error @ Error::NoUpload) => Err(with_fields(refusal(error), &[("UploadId", id)])),
            found => found.map_err(|error| refusal_for(error, bucket, key)),
        }
    }

    pub(super) async fn part(
        &self,
        mut request: S3Request<UploadPartInput>,
    ) -> Answer<UploadPartOutput> {
        let ask = &request.input;
        let number = number(ask.part_number)?;
        let upload = self.upload(&ask.bucket, &ask.key, &ask.upload_id).await?;
        let (written, sums) = self.receive(sent!(request)).await?;
        let line = sums::to_line(sums.clone());
        let put = self.objects.put_part(&upload, number, &written, &line);
        put.await.map_err(refusal)?;
        Ok(S3Response::new(with_sums!(
            UploadPartOutput {
                e_tag: etag(&written.etag())
            },
            sums
        )))
    }

    pub(super) async fn part_copy(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> Answer<UploadPartCopyOutput> {
        let (ask, reading) = (request.input, Reading::of_source(&request.headers)?);
        let number = number(ask.part_number)?;
        let upload = self.upload(&ask.bucket, &ask.key, &ask.upload_id).await?;
        let (source, ..) = self
            .source(&ask.copy_source, (&ask.bucket, &ask.key), reading)
            .await?;
        let range = match &ask.copy_source_range {
            None => 0..source.attr.size,
            Some(text) => {
                let wrong = || {
                    s3_error!(
                        InvalidArgument,
                        "x-amz-copy-source-range must be bytes=FIRST-LAST, within the source object"
                    )
                };
                let range = Range::parse(text).map_err(|_| wrong())?;
                match range {
                    Range::Int {
                        last: Some(last), ..
                    } if last < source.attr.size => range.check(source.attr.size)?,
                    _ => return Err(wrong()),
                }
            }
        };
        // The checksum of the object is made of those of its parts.
        let line = match joined::shown(&upload.sum).0 {
            Some(algorithm) => self.checksum(&source, range.clone(), &algorithm).await?.0,
            None => String::new(),
        };
        let copied = self
            .objects
            .copy_part_with_sums(&upload, number, (&source, range), &line)
            .await
            .map_err(refusal)?;
        let sums = sums::from_line(&line);
        Ok(S3Response::new(UploadPartCopyOutput {
            copy_part_result: Some(with_sums!(
                CopyPartResult {
                    e_tag: etag(&copied.etag),
                    last_modified: Some(time(copied.attr.mtime)),
                },
                sums
            )),
            ..UploadPartCopyOutput::default()
        }))
    }

    pub(super) async fn parts(&self, ask: ListPartsInput) -> Answer<ListPartsOutput> {
        let upload = self.upload(&ask.bucket, &ask.key, &ask.upload_id).await?;
        let marker = ask.part_number_marker.unwrap_or(0);
        let max = ask.max_parts.unwrap_or(COUNT_MAX).clamp(0, COUNT_MAX);
        let mut parts = self.objects.parts(&upload).await.map_err(refusal)?;
        parts.retain(|part| i64::from(part.number) > i64::from(marker));
        let more = parts.len() > max as usize;
        parts.truncate(max as usize);
        let next = parts.last().map_or(0, |last| last.number as i32);
        let part = |part: Stored| {
            let sums = sums::from_line(&part.sums);
            with_sums!(
                Part {
                    e_tag: etag(&part.etag),
                    last_modified: Some(time(part.attr.mtime)),
                    part_number: Some(part.number as i32),
                    size: i64::try_from(part.attr.size).ok(),
                },
                sums
            )
        };
        let (checksum_algorithm, checksum_type) = joined::shown(&upload.sum);
        Ok(S3Response::new(ListPartsOutput {
            checksum_algorithm,
            checksum_type,
            bucket: Some(hide_controls(ask.bucket)),
            initiator: Some(initiator()),
            is_truncated: Some(more),
            key: Some(hide_controls(ask.key)),
            max_parts: Some(max),
            next_part_number_marker: Some(next),
            owner: Some(buckets::owner()),
            part_number_marker: Some(marker),
            parts: Some(parts.into_iter().map(part).collect()),
            storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
            upload_id: Some(ask.upload_id),
            ..ListPartsOutput::default()
        }))
    }

    pub(super) async fn complete(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Answer<CompleteMultipartUploadOutput> {
        let writing = Writing::of(&request.headers)?;
        let location = super::url(&request);
        let mut ask = request.input;
        let wanted = ask
            .multipart_upload
            .take()
            .and_then(|upload| upload.parts)
            .unwrap_or_default();
        if wanted.is_empty() {
            return Err(s3_error!(MalformedXML, "the request lists no parts"));
        }
        let of_each = wanted
            .iter()
            .map(|part| with_sums!(Checksum {}, part))
            .collect();
        let wanted = wanted.into_iter().map(|part| {
            let etag = part
                .e_tag
                .ok_or_else(|| s3_error!(MalformedXML, "The XML you provided was not well-formed or did not validate against our published schema"))?;
            Ok((number(part.part_number.unwrap_or(0))?, etag.into_value()))
        });
        let wanted: Vec<(u32, String)> = wanted.collect::<S3Result<_>>()?;
        if wanted.windows(2).any(|two| two[0].0 >= two[1].0) {
            return Err(s3_error!(InvalidPartOrder));
        }
        let error = match self.join_parts(&ask, &wanted, of_each, &writing).await {
            Ok(made) => return Ok(completed(ask, location, &made)),
            Err(error) => error,
        };
        // Another request may have completed the upload, before or during this one. Whatever that
        // made this one fail with, the two agree if they name the same parts.
        match self
            .objects
            .upload(&ask.bucket, &ask.key, &ask.upload_id)
            .await
        {
            Err(Error::NoUpload) => {}
            Ok(_) if *error.code() == S3ErrorCode::NoSuchUpload => {
                let why = "a part was replaced during the completion".to_owned();
                return Err(refusal(Error::Unavailable(why)));
            }
            _ => return Err(error),
        }
        let etag = parts::joined_etag(wanted.iter().map(|(_, etag)| &etag[..]));
        match self.objects.find(&ask.bucket, &ask.key).await {
            Ok(there) if there.etag == etag => Ok(completed(ask, location, &there)),
            Ok(_) | Err(Error::NotFound) => Err(refusal(Error::NoUpload)),
            Err(error) => Err(refusal(error)),
        }
    }

    /// Makes the object of the `wanted` parts, of which the client says the checksums `of_each`.
    async fn join_parts(
        &self,
        ask: &CompleteMultipartUploadInput,
        wanted: &[(u32, String)],
        of_each: Vec<Checksum>,
        writing: &Writing,
    ) -> S3Result<Object> {
        let mut upload = self.upload(&ask.bucket, &ask.key, &ask.upload_id).await?;
        if let (Some(said), (_, Some(kind))) = (&ask.checksum_type, joined::shown(&upload.sum))
            && *said != kind
        {
            return Err(s3_error!(
                InvalidRequest,
                "The upload was created using the {} checksum mode. The complete request must use the same checksum mode.",
                kind.as_str()
            ));
        }
        let parts = self.objects.named_parts(&upload, wanted).await;
        let parts = parts.map_err(refusal)?;
        let sums = joined::check(&upload.sum, &parts, of_each, with_sums!(Checksum {}, ask))?;
        let size: u64 = parts.iter().map(|part| part.attr.size).sum();
        if ask
            .mpu_object_size
            .is_some_and(|said| u64::try_from(said) != Ok(size))
        {
            return Err(s3_error!(
                InvalidRequest,
                "the parts total {size} bytes, but the request declares a different size"
            ));
        }
        if let Some(checksums) = object_parts::checksums(&sums, &parts) {
            upload.describe(object_parts::CHECKSUMS, checksums);
        }
        let allows = |there: Option<&Object>| writing.allows(there);
        let only_if: Option<crate::objects::Condition<'_>> = writing.is_given().then_some(&allows);
        let made = self
            .objects
            .complete_upload(&ask.bucket, &upload, &parts, &sums, only_if)
            .await;
        match made {
            Ok(made) => Ok(made),
            Err(error) => Err(writing
                .refusal(error, &self.objects, &ask.bucket, &ask.key)
                .await),
        }
    }

    pub(super) async fn abort(
        &self,
        ask: AbortMultipartUploadInput,
    ) -> Answer<AbortMultipartUploadOutput> {
        let upload = self.upload(&ask.bucket, &ask.key, &ask.upload_id).await?;
        self.objects
            .remove_upload(&ask.bucket, &upload)
            .await
            .map_err(refusal)?;
        Ok(S3Response::with_status(
            AbortMultipartUploadOutput::default(),
            http_status(204),
        ))
    }

    pub(super) async fn uploads(
        &self,
        ask: ListMultipartUploadsInput,
    ) -> Answer<ListMultipartUploadsOutput> {
        let is_url = ask
            .encoding_type
            .as_ref()
            .is_some_and(|it| it.as_str() == EncodingType::URL);
        let write = |text: String| match is_url {
            true => escape(&text),
            false => hide_controls(text),
        };
        let prefix = ask.prefix.clone().unwrap_or_default();
        let delimiter = ask.delimiter.clone().unwrap_or_default();
        let marker = (
            ask.key_marker.clone().unwrap_or_default(),
            ask.upload_id_marker.clone(),
        );
        let max = ask.max_uploads.unwrap_or(COUNT_MAX).clamp(0, COUNT_MAX) as usize;
        let found = self.objects.uploads(&ask.bucket).await.map_err(refusal)?;
        let (mut uploads, mut prefixes): (Vec<MultipartUpload>, Vec<String>) = Default::default();
        let (mut next, mut more) = ((String::new(), String::new()), false);
        let marked = marker
            .1
            .as_ref()
            .and_then(|id| found.iter().position(|it| it.id == *id));
        let from = match marked {
            Some(at) => at + 1,
            None => found.partition_point(|upload| upload.key <= marker.0),
        };
        let found = found.into_iter().skip(from);
        for upload in found.filter(|upload| upload.key.starts_with(&prefix)) {
            let rest = &upload.key[prefix.len()..];
            let group = match delimiter.is_empty() {
                true => None,
                false => rest
                    .find(&delimiter)
                    .map(|at| prefix.len() + at + delimiter.len()),
            };
            let group = group.map(|end| upload.key[..end].to_owned());
            if group.is_some() && prefixes.last() == group.as_ref() {
                continue;
            }
            if uploads.len() + prefixes.len() >= max {
                more = true;
                break;
            }
            next = (upload.key.clone(), upload.id.clone());
            let (checksum_algorithm, checksum_type) = joined::shown(&upload.sum);
            match group {
                Some(group) => prefixes.push(group),
                None => uploads.push(MultipartUpload {
                    checksum_algorithm,
                    checksum_type,
                    initiated: Some(time(upload.begun)),
                    initiator: Some(initiator()),
                    key: Some(write(upload.key)),
                    owner: Some(buckets::owner()),
                    storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
                    upload_id: Some(upload.id),
                }),
            }
        }
        let prefix_of = |prefix| CommonPrefix {
            prefix: Some(write(prefix)),
        };
        Ok(S3Response::new(ListMultipartUploadsOutput {
            bucket: Some(hide_controls(ask.bucket)),
            common_prefixes: Some(prefixes.into_iter().map(prefix_of).collect()),
            delimiter: ask.delimiter.map(write),
            encoding_type: ask.encoding_type,
            is_truncated: Some(more),
            key_marker: Some(write(marker.0)),
            max_uploads: i32::try_from(max).ok(),
            next_key_marker: Some(write(next.0)),
            next_upload_id_marker: Some(next.1),
            prefix: ask.prefix.map(write),
            upload_id_marker: Some(hide_controls(marker.1.unwrap_or_default())),
            uploads: Some(uploads),
            ..ListMultipartUploadsOutput::default()
        }))
    }
}

fn completed(
    ask: CompleteMultipartUploadInput,
    location: String,
    object: &Object,
) -> S3Response<CompleteMultipartUploadOutput> {
    let sums = sums::from_line(&object.sums);
    S3Response::new(with_sums!(
        CompleteMultipartUploadOutput {
            checksum_type: sums.checksum_type.clone(),
            location: Some(location),
            bucket: Some(hide_controls(ask.bucket)),
            e_tag: etag(&object.etag),
            key: Some(hide_controls(ask.key)),
        },
        sums
    ))
}

fn initiator() -> Initiator {
    Initiator {
        display_name: buckets::owner().display_name,
        id: buckets::owner().id,
    }
}
