//! Requests that s3s cannot parse as they are.
//!
//! s3s rejects some headers that S3 accepts, and overlooks those in the query. A signature covers
//! them, so they cannot be changed beforehand.
//! Such a request passes s3s twice: once for its signature, and then without the signature and with
//! headers that s3s can read. [`Verified`] carries what the second pass lacks.

use std::sync::Arc;

use axum::http::{Extensions, HeaderMap, HeaderValue, Method, Request, Uri};
use s3s::dto::{CopySource, Range, Timestamp, TimestampFormat};
use s3s::route::S3Route;
use s3s::service::S3Service;
use s3s::{Body, S3Error, S3Request, S3Response, S3Result, TrailingHeaders, s3_error};

use super::conditions::{BY_DATE, BY_ETAG, is_etag};
use super::headers::STORED;
use super::hosts::Hosts;
use super::{Answer, Answers, form, query};
use crate::keys::Keys;
use crate::objects::name::{escape, header_value, parameters, unescape};

/// A request as it arrived, once its signature has been verified. No client can set an extension.
#[derive(Clone, Default)]
pub(super) struct Verified {
    /// `None`: it was not signed.
    pub(super) access_key: Option<String>,
    pub(super) is_form: bool,
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
    pub(super) trailers: Option<TrailingHeaders>,
    /// The stored headers that the second pass does not see.
    pub(super) withheld: HeaderMap,
    /// The bucket of a copy's source, if S3 would not allow its name.
    pub(super) source_bucket: Option<String>,
}

/// Gives an operation back what was withheld from the parser.
pub(super) fn restore<T>(mut request: S3Request<T>) -> S3Request<T> {
    if let Some(verified) = request.extensions.get::<Verified>() {
        request.headers.extend(verified.withheld.clone());
        request.trailing_headers.clone_from(&verified.trailers);
    }
    request
}

/// Puts the real bucket back into the source of a copy.
pub(super) fn restore_source(source: &mut CopySource, extensions: &Extensions) {
    let real = extensions
        .get::<Verified>()
        .and_then(|it| it.source_bucket.as_deref());
    if let (CopySource::Bucket { bucket, .. }, Some(real)) = (source, real) {
        *bucket = real.into();
    }
}

fn is_date(text: &str) -> bool {
    Timestamp::parse(TimestampFormat::HttpDate, text).is_ok()
}

/// The headers that s3s would reject. Without its `Range`, a request gets the whole object, which
/// is how S3 responds to several ranges or to a malformed one.
fn unparsable(headers: &HeaderMap) -> impl Iterator<Item = &'static str> {
    let names = STORED.into_iter().chain(["range"]);
    names.chain(BY_DATE).chain(BY_ETAG).filter(|name| {
        headers
            .get(*name)
            .is_some_and(|value| match (*name, value.to_str()) {
                (_, Err(_)) => true,
                ("range", Ok(text)) => Range::parse(text).is_err(),
                (name, Ok(text)) if name == "expires" || BY_DATE.contains(&name) => !is_date(text),
                (name, Ok(text)) => {
                    BY_ETAG.contains(&name)
                        && (!is_etag(text) || headers.get_all(name).iter().count() > 1)
                }
            })
    })
}

/// The bucket of a copy's source if s3s rejects its name, and a header without that name. The same
/// goes for a source with `+`, which S3 takes for a space and s3s does not.
fn unusual_source(headers: &HeaderMap) -> Option<(String, HeaderValue)> {
    let source = headers.get("x-amz-copy-source")?.to_str().ok()?;
    let (path, query) = source.split_at(source.find("?versionId=").unwrap_or(source.len()));
    let is_unusual = path.contains('+') || CopySource::parse(source).is_err();
    let path = unescape(&path.replace('+', " ")).filter(|_| is_unusual)?;
    let (bucket, key) = path.strip_prefix('/').unwrap_or(&path).split_once('/')?;
    let header = format!("placeholder/{}{query}", escape(key));
    Some((bucket.to_owned(), header.parse().ok()?))
}

/// Whether a parameter overrides a header of the response with a value that s3s would reject. The
/// second pass does not see it.
fn is_unusual_override((name, value): &(String, String)) -> bool {
    match name.strip_prefix("response-") {
        Some("expires") => !is_date(value),
        Some(name) => STORED.contains(&name) && !value.is_ascii() && header_value(value).is_some(),
        None => false,
    }
}

fn unusual_overrides(uri: &Uri) -> impl Iterator<Item = (String, String)> {
    parameters(uri.query().unwrap_or_default()).filter(is_unusual_override)
}

/// Takes forms, CORS preflights and the requests described above.
pub(super) struct Detour {
    pub(super) answers: Answers,
    pub(super) keys: Arc<Keys>,
    pub(super) hosts: Hosts,
    /// The same service, without the detour.
    pub(super) second_pass: S3Service,
}

#[async_trait::async_trait]
impl S3Route for Detour {
    fn is_match(
        &self,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        extensions: &mut Extensions,
    ) -> bool {
        // s3s sees a form only if a program calls the service itself. It has then verified the
        // signature but not yet the policy, so that signature must not authorize a second pass.
        if form::content_type(method, headers).is_some() {
            return false;
        }
        method == Method::OPTIONS
            || extensions.get::<form::Boundary>().is_some()
            || unparsable(headers).next().is_some()
            || unusual_source(headers).is_some()
            || unusual_overrides(uri).next().is_some()
            || query::headers(uri).next().is_some()
    }

    /// The second pass checks access, and a preflight needs none.
    async fn check_access(&self, _: &mut S3Request<Body>) -> S3Result<()> {
        Ok(())
    }

    async fn call(&self, mut request: S3Request<Body>) -> Answer<Body> {
        if request.method == Method::OPTIONS {
            let (bucket, _) = self.hosts.locate(&request.uri, &request.headers)?;
            return self.answers.preflight(&bucket, &request.headers).await;
        }
        if let Some(boundary) = request.extensions.remove::<form::Boundary>() {
            return self.form(request, boundary).await;
        }
        let verified = Verified {
            access_key: request.credentials.map(|it| it.access_key),
            uri: request.uri.clone(),
            headers: request.headers.clone(),
            trailers: request.trailing_headers,
            ..Verified::default()
        };
        let pairs = request.uri.query().unwrap_or_default().split('&');
        let pairs = pairs.filter(|pair| {
            parameters(pair).any(|it| it.0 != "X-Amz-Signature" && !is_unusual_override(&it))
        });
        let uri = format!(
            "{}?{}",
            request.uri.path(),
            pairs.collect::<Vec<_>>().join("&")
        );
        let mut second = Request::new(request.input);
        *second.method_mut() = request.method;
        *second.uri_mut() = uri.parse().map_err(|_| s3_error!(InvalidURI))?;
        *second.headers_mut() = request.headers;
        *second.extensions_mut() = request.extensions;
        query::merge(&request.uri, second.headers_mut())?;
        form::disguise(&mut second);
        let mut response = self.pass_again(second, verified).await?;
        if response.status.is_some_and(|status| status.is_success()) {
            for (name, value) in unusual_overrides(&request.uri) {
                let name = STORED.into_iter().find(|it| name.ends_with(it));
                if let Some((name, value)) = name.zip(header_value(&value)) {
                    response.headers.insert(name, value);
                }
            }
        }
        Ok(response)
    }
}

impl Detour {
    pub(super) async fn pass_again(
        &self,
        mut request: Request<Body>,
        mut verified: Verified,
    ) -> Answer<Body> {
        let headers = request.headers_mut();
        headers.remove("authorization");
        for name in unparsable(headers).collect::<Vec<_>>() {
            for value in headers.get_all(name) {
                verified.withheld.append(name, value.clone());
            }
            headers.remove(name);
        }
        if let Some((bucket, header)) = unusual_source(headers) {
            verified.source_bucket = Some(bucket);
            headers.insert("x-amz-copy-source", header);
        }
        request.extensions_mut().insert(verified);
        let response = self.second_pass.call(request).await;
        let response = response
            .map_err(|error| S3Error::with_source(s3s::S3ErrorCode::InternalError, error.into()))?;
        let (head, body) = response.into_parts();
        let mut response = S3Response::with_status(body, head.status);
        response.headers = head.headers;
        Ok(response)
    }
}
