//! Listings: both versions of them, and that of versions, of which each object has one.

use s3s::dto::*;
use s3s::{S3Response, S3Result, s3_error};

use super::errors::refusal_for;
use super::headers::{etag, time};
use super::xml::hide_controls;
use super::{Answer, Answers, buckets, sums};
use crate::objects::list::Entry;
use crate::objects::name::{escape, unescape};
use crate::objects::{Ask, Page};

/// Keys of one answer.
const KEYS_MAX: i32 = 1000;

/// How keys are written.
struct Encoding(bool);

impl Encoding {
    fn of(given: &Option<EncodingType>) -> S3Result<Self> {
        match given.as_ref().map(EncodingType::as_str) {
            None => Ok(Self(false)),
            Some(EncodingType::URL) => Ok(Self(true)),
            Some(_) => Err(s3_error!(
                InvalidArgument,
                "the only supported encoding-type is url"
            )),
        }
    }

    fn write(&self, text: String) -> String {
        match self.0 {
            true => escape(&text),
            false => hide_controls(text),
        }
    }

    /// An empty parameter is none.
    fn given(&self, text: Option<String>) -> Option<String> {
        text.filter(|text| !text.is_empty())
            .map(|text| self.write(text))
    }

    fn prefixes(&self, prefixes: Vec<String>) -> Option<CommonPrefixList> {
        let prefix = |prefix| CommonPrefix {
            prefix: Some(self.write(prefix)),
        };
        Some(prefixes.into_iter().map(prefix).collect())
    }

    fn object(&self, entry: Entry, with_owner: bool) -> Object {
        Object {
            checksum_algorithm: sums::algorithms(&entry.sums),
            checksum_type: sums::from_line(&entry.sums).checksum_type,
            e_tag: etag(&entry.etag),
            last_modified: Some(time(entry.attr.mtime)),
            size: Some(size(&entry)),
            key: Some(self.write(entry.key)),
            owner: with_owner.then(buckets::owner),
            storage_class: Some(ObjectStorageClass::from_static(
                ObjectStorageClass::STANDARD,
            )),
            ..Object::default()
        }
    }
}

fn size(entry: &Entry) -> i64 {
    i64::try_from(entry.attr.size).unwrap_or(i64::MAX)
}

fn max_keys(given: Option<i32>) -> S3Result<i32> {
    match given {
        None => Ok(KEYS_MAX),
        Some(max) if max < 0 => Err(s3_error!(InvalidArgument, "max-keys must not be negative")),
        Some(max) => Ok(max),
    }
}

impl Answers {
    async fn page(
        &self,
        bucket: &str,
        (prefix, delimiter, after): (&Option<String>, &Option<String>, &Option<String>),
        max: i32,
    ) -> S3Result<Page> {
        let ask = Ask {
            prefix: prefix.clone().unwrap_or_default(),
            delimiter: delimiter.clone().unwrap_or_default(),
            after: after.clone().unwrap_or_default(),
            max: max.clamp(0, KEYS_MAX) as usize,
        };
        let page = self.objects.list(bucket, &ask).await;
        page.map_err(|error| refusal_for(error, bucket, ""))
    }

    pub(super) async fn list(&self, ask: ListObjectsInput) -> Answer<ListObjectsOutput> {
        let (encoding, max) = (Encoding::of(&ask.encoding_type)?, max_keys(ask.max_keys)?);
        let which = (&ask.prefix, &ask.delimiter, &ask.marker);
        let page = self.page(&ask.bucket, which, max).await?;
        let object = |entry| encoding.object(entry, true);
        Ok(S3Response::new(ListObjectsOutput {
            name: Some(hide_controls(ask.bucket)),
            prefix: Some(encoding.write(ask.prefix.unwrap_or_default())),
            marker: Some(encoding.write(ask.marker.unwrap_or_default())),
            max_keys: Some(max),
            is_truncated: Some(page.next.is_some()),
            contents: Some(page.objects.into_iter().map(object).collect()),
            common_prefixes: encoding.prefixes(page.prefixes),
            // Without one the last key is the next marker.
            next_marker: page
                .next
                .filter(|_| ask.delimiter.is_some())
                .map(|next| encoding.write(next)),
            delimiter: encoding.given(ask.delimiter),
            encoding_type: ask.encoding_type,
            request_charged: None,
        }))
    }

    pub(super) async fn list_v2(&self, ask: ListObjectsV2Input) -> Answer<ListObjectsV2Output> {
        let (encoding, max) = (Encoding::of(&ask.encoding_type)?, max_keys(ask.max_keys)?);
        let foreign = || s3_error!(InvalidArgument, "the continuation token is not valid");
        let after = match ask.continuation_token.as_deref() {
            None | Some("") => ask.start_after.clone(),
            Some(token) => Some(unescape(token).ok_or_else(foreign)?),
        };
        let page = self
            .page(&ask.bucket, (&ask.prefix, &ask.delimiter, &after), max)
            .await?;
        let with_owner = ask.fetch_owner == Some(true);
        let object = |entry| encoding.object(entry, with_owner);
        Ok(S3Response::new(ListObjectsV2Output {
            name: Some(hide_controls(ask.bucket)),
            prefix: Some(encoding.write(ask.prefix.unwrap_or_default())),
            max_keys: Some(max),
            key_count: i32::try_from(page.count()).ok(),
            continuation_token: ask.continuation_token.map(hide_controls),
            is_truncated: Some(page.next.is_some()),
            // XML does not carry all characters that a key may have.
            next_continuation_token: page.next.as_deref().map(escape),
            contents: Some(page.objects.into_iter().map(object).collect()),
            common_prefixes: encoding.prefixes(page.prefixes),
            delimiter: encoding.given(ask.delimiter),
            encoding_type: ask.encoding_type,
            start_after: ask.start_after.map(|after| encoding.write(after)),
            request_charged: None,
        }))
    }

    pub(super) async fn list_versions(
        &self,
        ask: ListObjectVersionsInput,
    ) -> Answer<ListObjectVersionsOutput> {
        let (encoding, max) = (Encoding::of(&ask.encoding_type)?, max_keys(ask.max_keys)?);
        let which = (&ask.prefix, &ask.delimiter, &ask.key_marker);
        let page = self.page(&ask.bucket, which, max).await?;
        let version = |entry: Entry| ObjectVersion {
            checksum_algorithm: sums::algorithms(&entry.sums),
            checksum_type: sums::from_line(&entry.sums).checksum_type,
            e_tag: etag(&entry.etag),
            is_latest: Some(true),
            last_modified: Some(time(entry.attr.mtime)),
            size: Some(size(&entry)),
            key: Some(encoding.write(entry.key)),
            owner: Some(buckets::owner()),
            storage_class: Some(ObjectVersionStorageClass::from_static(
                ObjectVersionStorageClass::STANDARD,
            )),
            version_id: Some("null".to_owned()),
            ..ObjectVersion::default()
        };
        Ok(S3Response::new(ListObjectVersionsOutput {
            name: Some(hide_controls(ask.bucket)),
            prefix: Some(encoding.write(ask.prefix.unwrap_or_default())),
            key_marker: Some(encoding.write(ask.key_marker.unwrap_or_default())),
            version_id_marker: ask.version_id_marker.map(hide_controls),
            max_keys: Some(max),
            is_truncated: Some(page.next.is_some()),
            next_version_id_marker: page.next.is_some().then(|| "null".to_owned()),
            next_key_marker: page.next.map(|next| encoding.write(next)),
            versions: Some(page.objects.into_iter().map(version).collect()),
            common_prefixes: encoding.prefixes(page.prefixes),
            delimiter: encoding.given(ask.delimiter),
            encoding_type: ask.encoding_type,
            ..ListObjectVersionsOutput::default()
        }))
    }
}
