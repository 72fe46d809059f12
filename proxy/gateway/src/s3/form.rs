//! Uploads from a browser's form (POST Object), which are streamed like a PUT.
//!
//! s3s would keep the whole file in memory, and fails on some that contain carriage returns.

mod parts;
mod policy;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::Entry;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode};
use futures::StreamExt;
use parking_lot::Mutex;
use s3s::dto::{PostResponse, Tagging};
use s3s::{Body, S3Request, S3Response, S3Result, s3_error};

use self::parts::Parts;
use super::detour::{Detour, Verified};
use super::errors::refusal;
use super::headers::{STORED, join_tags};
use super::{Answer, xml};
use crate::objects::Key;
use crate::objects::name::{escape, header_value, parameters};

/// The fields arrive before anything is authenticated.
const FIELDS_WITHIN: Duration = Duration::from_secs(15);

/// Prefixes of the fields that mean what the header of that name means in a PUT.
const HEADERS: [&str; 13] = [
    "content-md5",
    "if-match",
    "if-none-match",
    "x-amz-acl",
    "x-amz-checksum-",
    "x-amz-grant-",
    "x-amz-meta-",
    "x-amz-object-lock-",
    "x-amz-server-side-encryption",
    "x-amz-storage-class",
    "x-amz-tagging",
    "x-amz-website-redirect-location",
    "x-amz-write-offset-bytes",
];

/// By lower-case name.
type Fields = BTreeMap<String, String>;

/// Marks a request as a form. It is empty if the request names no boundary.
#[derive(Clone)]
pub(super) struct Boundary(String);

/// The length of the whole form, which that of its file cannot exceed.
#[derive(Clone, Copy)]
pub(super) struct Length(pub(super) u64);

/// The content type of a request that s3s would take for a form.
pub(super) fn content_type(method: &Method, headers: &HeaderMap) -> Option<String> {
    let kinds = headers.get_all("content-type").into_iter();
    let mut kinds = kinds.map(|kind| String::from_utf8_lossy(kind.as_bytes()).into_owned());
    let form = kinds.find(|kind| kind.to_ascii_lowercase().starts_with("multipart/form-data"));
    form.filter(|_| method == Method::POST)
}

/// Keeps s3s from taking a request for a form because of its content type. A leading space does
/// that, and signatures leave it out.
pub(super) fn disguise<B>(request: &mut Request<B>) {
    if content_type(request.method(), request.headers()).is_none() {
        return;
    }
    if let Entry::Occupied(mut kinds) = request.headers_mut().entry("content-type") {
        for kind in kinds.iter_mut() {
            let padded = HeaderValue::from_bytes(&[b" ", kind.as_bytes()].concat());
            *kind = padded.expect("a header may have spaces");
        }
    }
}

/// Hides a form from s3s.
pub(super) fn mark<B>(request: &mut Request<B>) {
    // In CreateMultipartUpload, the content type is that of the object.
    if parameters(request.uri().query().unwrap_or_default()).any(|(name, _)| name == "uploads") {
        return disguise(request);
    }
    if let Some(kind) = content_type(request.method(), request.headers()) {
        let boundary = parts::parameter(&kind, "boundary").unwrap_or_default();
        request
            .extensions_mut()
            .insert(Boundary(boundary.to_owned()));
        request.headers_mut().remove("content-type");
        request.headers_mut().remove("authorization");
    }
}

impl Detour {
    pub(super) async fn form(&self, request: S3Request<Body>, boundary: Boundary) -> Answer<Body> {
        let (bucket, path) = self.hosts.locate(&request.uri, &request.headers)?;
        if bucket.is_empty() || !path.is_empty() {
            return Err(s3_error!(
                MethodNotAllowed,
                "a form must be posted to a bucket"
            ));
        }
        let url = super::url(&request);
        let mut parts = Parts::new(request.input, &boundary.0)?;
        let fields = tokio::time::timeout(FIELDS_WITHIN, parts.fields()).await;
        let fields = fields
            .map_err(|_| s3_error!(RequestTimeout, "the form's fields arrived too slowly"))??;
        let (access_key, sizes) = policy::check(&self.keys, &bucket, &fields)?;
        let key = fields.get("key").ok_or_else(|| {
            s3_error!(
                InvalidArgument,
                "Bucket POST must contain a field named 'key'. If it is specified, please check \
                 the order of the fields."
            )
        })?;
        Key::parse(key).map_err(refusal)?;
        let location = format!("/{}/{}", escape(&bucket), escape(key));

        // The PUT sees only that its body broke off, so the reason takes another way.
        let failure = Arc::new(Mutex::new(None));
        let failed = Arc::clone(&failure);
        let file = parts.file(sizes).map(move |piece| {
            piece.map_err(|error| {
                *failed.lock() = Some(error);
                std::io::Error::other("the form is not valid")
            })
        });
        let mut put = Request::new(Body::http_body_unsync(axum::body::Body::from_stream(file)));
        *put.method_mut() = Method::PUT;
        *put.uri_mut() = location.parse().map_err(|_| s3_error!(InvalidURI))?;
        *put.headers_mut() = headers(&fields)?;
        *put.extensions_mut() = request.extensions;
        let length = request.headers.get("content-length");
        if let Some(length) = length.and_then(|it| it.to_str().ok()?.parse().ok()) {
            put.extensions_mut().insert(Length(length));
        }
        let verified = Verified {
            access_key: Some(access_key),
            is_form: true,
            uri: request.uri,
            headers: request.headers,
            ..Verified::default()
        };
        let response = self.pass_again(put, verified).await?;
        if let Some(error) = failure.lock().take() {
            return Err(error);
        }
        let url = format!("{}/{}", url.trim_end_matches('/'), escape(key));
        match response.status {
            Some(StatusCode::OK) => success(response.headers, &fields, &bucket, key, &url),
            _ => Ok(response),
        }
    }
}

/// The headers of the PUT that a form stands for.
fn headers(fields: &Fields) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    let mut add = |name: &str, value: &str| {
        let wrong = || s3_error!(InvalidArgument, "the field {name:?} is not a valid header");
        let value = header_value(value).ok_or_else(wrong)?;
        headers.insert(name.parse::<HeaderName>().map_err(|_| wrong())?, value);
        S3Result::<()>::Ok(())
    };
    for (name, value) in fields {
        if name == "tagging" {
            let tagging: Tagging = xml::parse(value.as_bytes())?;
            add("x-amz-tagging", &join_tags(&tagging.tag_set)?)?;
        } else if STORED.contains(&&name[..]) || HEADERS.iter().any(|it| name.starts_with(it)) {
            add(name, value)?;
        }
    }
    Ok(headers)
}

/// The response that the form asks for. `headers` are those of the PUT.
fn success(
    mut headers: HeaderMap,
    fields: &Fields,
    bucket: &str,
    key: &str,
    location: &str,
) -> Answer<Body> {
    let etag = headers.get("etag").and_then(|etag| etag.to_str().ok());
    let etag = etag.unwrap_or_default().trim_matches('"').to_owned();
    let redirect = fields
        .get("success_action_redirect")
        .or(fields.get("redirect"));
    // S3 ignores a URL that it cannot use, since the object is stored by now.
    let redirect = redirect.filter(|url| url.contains("://")).and_then(|url| {
        let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
        let joint = if url.contains('?') { '&' } else { '?' };
        let (bucket, key) = (escape(bucket), escape(key).replace('/', "%2F"));
        let url = format!("{url}{joint}bucket={bucket}&key={key}&etag={etag}{fragment}");
        header_value(&url)
    });
    let (status, body) = match fields.get("success_action_status").map(String::as_str) {
        _ if redirect.is_some() => (StatusCode::SEE_OTHER, Body::empty()),
        Some("200") => (StatusCode::OK, Body::empty()),
        Some("201") => {
            headers.insert("content-type", HeaderValue::from_static("application/xml"));
            let document = PostResponse {
                location,
                bucket,
                key,
                etag: &etag,
            };
            (StatusCode::CREATED, xml::write(&document)?.into())
        }
        _ => (StatusCode::NO_CONTENT, Body::empty()),
    };
    if let Some(location) = redirect.or_else(|| location.parse().ok()) {
        headers.insert("location", location);
    }
    let mut response = S3Response::with_status(body, status);
    response.headers = headers;
    Ok(response)
}
