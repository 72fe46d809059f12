//! GetObject and HeadObject, which differ only in the body.

use axum::http::header::{ACCEPT_RANGES, CONTENT_RANGE, ETAG, LAST_MODIFIED};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};

use super::conditions::{self, Reading, is_resumable};
use super::content::{check_version, number};
use super::errors::{custom, refusal, with_fields};
use super::headers::{self, STORED, Shown, etag, time};
use super::sums::{self, with_sums};
use super::{Answer, Answers, object_parts};
use crate::objects::Object;
use crate::objects::name::{header_value, parameters};

type Span = std::ops::Range<u64>;

/// What a response carries of an object.
struct Selection {
    object: Object,
    /// `None`: all of it.
    range: Option<Span>,
    /// How many parts the object has, if the request asks for one.
    parts_count: Option<i32>,
    sums: Checksum,
}

impl Selection {
    fn of(
        object: Object,
        headers: &HeaderMap,
        (range, part): (Option<Range>, Option<i32>),
        mode: Option<&ChecksumMode>,
    ) -> S3Result<Self> {
        if Reading::of(headers).is_current(&object)? {
            return Err(not_modified(&object));
        }
        let (range, parts_count) = match (range.filter(|_| is_resumable(headers, &object)), part) {
            (None, None) => (None, None),
            (Some(range), None) => (bytes(&object, range, headers)?, None),
            (None, Some(part)) => bytes_of_part(&object, part)?,
            (Some(_), Some(_)) => {
                return Err(s3_error!(
                    InvalidRequest,
                    "Cannot specify both Range header and partNumber query parameter"
                ));
            }
        };
        let is_partial = range
            .as_ref()
            .is_some_and(|it| *it != (0..object.attr.size));
        Ok(Self {
            sums: wanted_sums(&object, mode, part, is_partial)?,
            object,
            range,
            parts_count,
        })
    }

    fn span(&self) -> Span {
        self.range.clone().unwrap_or(0..self.object.attr.size)
    }

    /// No `Content-Range` can name zero bytes.
    fn content_range(&self) -> Option<String> {
        let Span { start, end } = self.range.clone().filter(|it| !it.is_empty())?;
        Some(format!(
            "bytes {start}-{}/{}",
            end - 1,
            self.object.attr.size
        ))
    }

    /// The stored headers, those for which s3s has no field, and those that the request overrides.
    fn headers(&self, query: Option<&str>) -> HeaderMap {
        let mut headers = Shown(&self.object).stored(&STORED);
        let tags = headers::tags(&self.object).len();
        if tags > 0 {
            headers.insert("x-amz-tagging-count", tags.into());
        }
        for (name, value) in parameters(query.unwrap_or_default()) {
            let name = name.strip_prefix("response-");
            if let Some(name) = STORED.into_iter().find(|it| name == Some(it))
                && let Some(value) = header_value(&value)
            {
                headers.insert(HeaderName::from_static(name), value);
            }
        }
        headers
    }
}

/// The fields that the outputs of GET and HEAD share.
macro_rules! described {
    ($output:ident, $selection:expr) => {{
        let selection: &Selection = $selection;
        let (object, span) = (&selection.object, selection.span());
        let shown = Shown(object);
        with_sums!(
            $output {
                accept_ranges: Some("bytes".to_owned()),
                content_length: i64::try_from(span.end - span.start).ok(),
                content_range: selection.content_range(),
                checksum_type: selection.sums.checksum_type.clone(),
                e_tag: etag(&object.etag),
                last_modified: Some(time(object.attr.mtime)),
                metadata: shown.metadata(),
                parts_count: selection.parts_count,
            },
            selection.sums
        )
    }};
}

/// A 304, with the headers by which a cache refreshes its copy.
fn not_modified(object: &Object) -> S3Error {
    let modified = httpdate::fmt_http_date(headers::whole_seconds(object.attr.mtime));
    let mut headers = Shown(object).stored(&["cache-control", "expires"]);
    for (name, value) in [
        (ETAG, format!("\"{}\"", object.etag)),
        (LAST_MODIFIED, modified),
        (ACCEPT_RANGES, "bytes".to_owned()),
    ] {
        headers.extend(header_value(&value).map(|it| (name, it)));
    }
    let mut error = s3_error!(NotModified);
    error.set_headers(headers);
    error
}

/// The checksum of what a response carries, if the request asks for it. Only parts have
/// their own.
fn wanted_sums(
    object: &Object,
    mode: Option<&ChecksumMode>,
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

/// The bytes of a range. Errors: `InvalidRange`.
fn bytes(object: &Object, range: Range, headers: &HeaderMap) -> S3Result<Option<Span>> {
    let size = object.attr.size;
    if let Ok(span) = range.check(size) {
        return Ok(Some(span));
    }
    let mut error = s3_error!(InvalidRange, "The requested range is not satisfiable");
    let whole = HeaderValue::try_from(format!("bytes */{size}")).expect("it is ASCII");
    error.set_headers(HeaderMap::from_iter([(CONTENT_RANGE, whole)]));
    // The common runtime begins each download with a range, and recognizes empty objects by this.
    let requested = conditions::text(headers, "range").unwrap_or_default();
    let fields = [
        ("RangeRequested", &requested[..]),
        ("ActualObjectSize", &size.to_string()),
    ];
    Err(with_fields(error, &fields))
}

/// The bytes of a part, and the number of parts. Errors: `InvalidPartNumber`.
fn bytes_of_part(object: &Object, part: i32) -> S3Result<(Option<Span>, Option<i32>)> {
    let (number, parts) = (number(part)?, object.parts());
    if parts.is_empty() && number == 1 {
        return Ok((Some(0..object.attr.size), None));
    }
    if let Some(span) = parts.get(number as usize - 1) {
        return Ok((Some(span.clone()), i32::try_from(parts.len()).ok()));
    }
    let why = "The requested partnumber is not satisfiable".to_owned();
    let fields = [
        ("PartNumberRequested", &number.to_string()[..]),
        ("ActualPartCount", &parts.len().max(1).to_string()),
    ];
    Err(with_fields(custom("InvalidPartNumber", 416, why), &fields))
}

impl Answers {
    pub(super) async fn get(&self, request: S3Request<GetObjectInput>) -> Answer<GetObjectOutput> {
        let ask = request.input;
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
        let (wanted, mode) = ((ask.range, ask.part_number), ask.checksum_mode.as_ref());
        let selection = Selection::of(object, &request.headers, wanted, mode)?;
        let mut output = described!(GetObjectOutput, &selection);
        let (span, headers) = (selection.span(), selection.headers(request.uri.query()));
        if !span.is_empty() {
            let bytes = self.objects.read(selection.object, span).await;
            output.body = Some(StreamingBlob::wrap(bytes.map_err(refusal)?));
        }
        Ok(S3Response::with_headers(output, headers))
    }

    pub(super) async fn head(
        &self,
        request: S3Request<HeadObjectInput>,
    ) -> Answer<HeadObjectOutput> {
        let ask = request.input;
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
        let (wanted, mode) = ((ask.range, ask.part_number), ask.checksum_mode.as_ref());
        let selection = Selection::of(object, &request.headers, wanted, mode)?;
        let output = described!(HeadObjectOutput, &selection);
        let headers = selection.headers(request.uri.query());
        Ok(S3Response::with_headers(output, headers))
    }
}
