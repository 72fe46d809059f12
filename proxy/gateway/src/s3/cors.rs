//! The CORS rules of buckets, which are stored with their directories.

use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use s3s::dto::{CORSConfiguration, CORSRule};
use s3s::service::S3Service;
use s3s::{Body, S3Error, S3Response, S3Result, s3_error};

use super::errors::{custom, refusal};
use super::{Answer, Answers, xml};
use crate::objects::Error;
use crate::objects::name::header_value;

const SETTING: &str = "cors";

/// Source: the limits of S3. The size leaves room for other attributes in one response of the cluster.
const RULES_MAX: usize = 100;
const BYTES_MAX: usize = 48 << 10;

const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];

const REQUEST_METHOD: &str = "access-control-request-method";
const REQUEST_HEADERS: &str = "access-control-request-headers";

fn forbidden() -> S3Error {
    let why = "CORSResponse: This CORS request is not allowed. No CORS rule of the bucket allows \
               its origin, method and headers.";
    custom("AccessForbidden", 403, why.to_owned())
}

/// A pattern has at most one `*`.
fn matches(pattern: &str, text: &str) -> bool {
    let (pattern, text) = (pattern.to_ascii_lowercase(), text.to_ascii_lowercase());
    match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|it| it.ends_with(end)),
        None => pattern == text,
    }
}

fn validate(rules: &[CORSRule]) -> S3Result<()> {
    let is_empty =
        |rule: &CORSRule| rule.allowed_methods.is_empty() || rule.allowed_origins.is_empty();
    if !(1..=RULES_MAX).contains(&rules.len()) || rules.iter().any(is_empty) {
        return Err(s3_error!(
            MalformedXML,
            "a CORS configuration needs 1 to {RULES_MAX} rules, each with an origin and a method"
        ));
    }
    for rule in rules {
        if let Some(method) = rule
            .allowed_methods
            .iter()
            .find(|it| !METHODS.contains(&it.as_str()))
        {
            return Err(s3_error!(
                InvalidRequest,
                "Found unsupported HTTP method in CORS config. Unsupported method is {method}"
            ));
        }
        let mut patterns = rule
            .allowed_origins
            .iter()
            .chain(rule.allowed_headers.iter().flatten());
        if let Some(pattern) = patterns.find(|it| it.matches('*').count() > 1) {
            return Err(s3_error!(
                InvalidRequest,
                "{pattern:?} cannot have more than one wildcard."
            ));
        }
    }
    Ok(())
}

/// The response headers of the first rule that allows what a preflight asks for.
fn grant(rules: &[CORSRule], preflight: &HeaderMap) -> Option<HeaderMap> {
    let text = |name: &str| preflight.get(name).and_then(|value| value.to_str().ok());
    let (origin, method) = (text("origin")?, text(REQUEST_METHOD)?);
    let asked = text(REQUEST_HEADERS).unwrap_or_default();
    let rule = rules.iter().find(|rule| {
        let allows = |name| {
            rule.allowed_headers
                .iter()
                .flatten()
                .any(|it| matches(it, name))
        };
        rule.allowed_origins.iter().any(|it| matches(it, origin))
            && rule.allowed_methods.iter().any(|it| it == method)
            && asked
                .split(',')
                .map(str::trim)
                .filter(|it| !it.is_empty())
                .all(allows)
    })?;
    let is_public = rule.allowed_origins.iter().any(|it| it == "*");
    let (origin, credentials) = if is_public {
        ("*", "")
    } else {
        (origin, "true")
    };
    let exposed = rule
        .expose_headers
        .as_deref()
        .unwrap_or_default()
        .join(", ");
    let max_age = rule.max_age_seconds.map(|it| it.to_string());
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("access-control-allow-origin", origin),
        ("access-control-allow-credentials", credentials),
        (
            "access-control-allow-methods",
            &rule.allowed_methods.join(", "),
        ),
        ("access-control-allow-headers", asked),
        ("access-control-expose-headers", &exposed),
        ("access-control-max-age", &max_age.unwrap_or_default()),
        (
            "vary",
            "Origin, Access-Control-Request-Headers, Access-Control-Request-Method",
        ),
    ] {
        if let (Some(value), false) = (header_value(value), value.is_empty()) {
            headers.insert(name, value);
        }
    }
    Some(headers)
}

impl Answers {
    /// `None`: there are none, or a program has made them unreadable.
    pub(super) async fn cors(&self, bucket: &str) -> Result<Option<Vec<CORSRule>>, Error> {
        let stored = self.objects.setting(bucket, SETTING).await?;
        let parsed = stored.and_then(|it| xml::parse::<CORSConfiguration>(it.as_bytes()).ok());
        Ok(parsed.map(|it| it.cors_rules))
    }

    pub(super) async fn set_cors(
        &self,
        bucket: &str,
        configuration: Option<CORSConfiguration>,
    ) -> S3Result<()> {
        let mut stored = Vec::new();
        if let Some(configuration) = configuration {
            validate(&configuration.cors_rules)?;
            stored = xml::write(&configuration)?;
        }
        if stored.len() > BYTES_MAX {
            return Err(s3_error!(
                MaxMessageLengthExceeded,
                "a CORS configuration can have at most {BYTES_MAX} bytes"
            ));
        }
        let set = self.objects.set_setting(bucket, SETTING, stored.into());
        set.await.map_err(refusal)
    }

    pub(super) async fn preflight(&self, bucket: &str, headers: &HeaderMap) -> Answer<Body> {
        if !headers.contains_key("origin") {
            let why = "Insufficient information. Origin request header needed.";
            return Err(custom("BadRequest", 400, why.to_owned()));
        }
        let rules = match self.cors(bucket).await {
            // A preflight is anonymous, and must not learn which buckets exist.
            Err(Error::NoBucket) => None,
            rules => rules.map_err(refusal)?,
        };
        let mut response = S3Response::with_status(Body::empty(), StatusCode::OK);
        response.headers = grant(&rules.unwrap_or_default(), headers).ok_or_else(forbidden)?;
        Ok(response)
    }
}

/// Applies the rules of a request's bucket. Those of the whole gateway apply if none matches.
pub(crate) async fn apply(
    State(service): State<S3Service>,
    request: Request,
    next: Next,
) -> Response {
    if !request.headers().contains_key("origin") {
        return next.run(request).await;
    }
    // Without the query, whose signature is not that of a preflight.
    let mut preflight = Request::options(request.uri().path());
    let is_preflight = request.method() == Method::OPTIONS;
    let copied = match is_preflight {
        true => &["host", "origin", REQUEST_METHOD, REQUEST_HEADERS][..],
        false => {
            preflight = preflight.header(REQUEST_METHOD, request.method().as_str());
            &["host", "origin"]
        }
    };
    // HTTP/2 has the host in the URI.
    if let (Some(host), None) = (request.uri().authority(), request.headers().get("host")) {
        preflight = preflight.header("host", host.as_str());
    }
    for name in copied {
        if let Some(value) = request.headers().get(*name) {
            preflight = preflight.header(*name, value);
        }
    }
    let granted = async {
        let response = service
            .call(preflight.body(Body::empty()).ok()?)
            .await
            .ok()?;
        response
            .status()
            .is_success()
            .then(|| response.into_parts().0.headers)
    };
    if is_preflight {
        return match granted.await {
            Some(headers) => headers.into_response(),
            None => next.run(request).await,
        };
    }
    let (granted, mut response) = tokio::join!(granted, next.run(request));
    response.headers_mut().extend(granted.unwrap_or_default());
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_must_allow_the_origin_the_method_and_every_header() {
        let rule = CORSRule {
            allowed_origins: vec!["https://*.app.test".to_owned()],
            allowed_methods: vec!["PUT".to_owned()],
            allowed_headers: Some(vec!["x-amz-*".to_owned()]),
            expose_headers: None,
            id: None,
            max_age_seconds: None,
        };
        let allows = |origin: &str, method: &str, headers: &str| {
            let mut preflight = HeaderMap::new();
            for (name, value) in [
                ("origin", origin),
                (REQUEST_METHOD, method),
                (REQUEST_HEADERS, headers),
            ] {
                preflight.insert(name, value.parse().unwrap());
            }
            grant(std::slice::from_ref(&rule), &preflight).is_some()
        };
        assert!(allows(
            "https://eu.app.test",
            "PUT",
            "X-Amz-Date, x-amz-acl"
        ));
        assert!(!allows("https://eu.app.test.other.test", "PUT", ""));
        assert!(!allows("https://eu.app.test", "GET", ""));
        assert!(!allows(
            "https://eu.app.test",
            "PUT",
            "x-amz-date, authorization"
        ));
    }
}
