//! Swift's object API over [`crate::objects`], with its first kind of authentication: `GET /auth/v1.0` gives a token for
//! `/v1/AUTH_VOLUME`.
//!
//! - `login`: users are keys' names, passwords their secrets; a token says whom it is of and until when, and nobody keeps it
//! - `accounts`, `containers`, `content`, `manifests`: what is answered; `formats`: lists as text, JSON and XML
//! - `operations`: requests that are rejected before they run
//!
//! A directory is an object of the type `application/directory`, named without a slash.

mod accounts;
mod containers;
mod content;
mod formats;
mod login;
mod manifests;
mod operations;

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::door::{Asked, Scheme};
use crate::keys::Keys;
use crate::objects::name::{header_value, parameters, unescape};
use crate::objects::{Error, Objects, body, parts};

/// Longest names, values and lists of metadata, as `/info` says them.
const META_NAME_MAX: usize = 128;
const META_VALUE_MAX: usize = 256;
const META_COUNT_MAX: usize = 45;
const META_BYTES_MAX: usize = 4096;

/// Names in one list.
const LIST_MAX: usize = 10_000;

/// Answers Swift requests.
pub struct Swift {
    objects: Arc<Objects>,
    keys: Arc<Keys>,
    account: String,
    /// `http` or `https`, unless the connection tells.
    scheme: &'static str,
}

/// Why a request is not answered.
struct Refusal(StatusCode, String);

type Answer = Result<Response, Refusal>;

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let status = match &error {
            Error::NoBucket | Error::NotFound | Error::NoUpload => StatusCode::NOT_FOUND,
            Error::BucketExists => StatusCode::ACCEPTED,
            Error::BucketNotEmpty | Error::ParentIsObject | Error::IsDirectory => {
                StatusCode::CONFLICT
            }
            Error::BadName(_) | Error::NoPart(_) | Error::SmallPart(_) => StatusCode::BAD_REQUEST,
            Error::NotAsExpected => StatusCode::PRECONDITION_FAILED,
            Error::Broken(_) => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
            Error::ReadOnly => StatusCode::FORBIDDEN,
            Error::NoRoom(_) => StatusCode::INSUFFICIENT_STORAGE,
            Error::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Error::Busy | Error::TooManyParts | Error::Unavailable(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Error::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self(status, error.to_string())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.0, self.1 + "\n").into_response()
    }
}

/// What clients call the way in which objects are kept; there is one.
const POLICY: &str = "heliofs";

/// What a request is about, taken apart.
struct Asking {
    method: Method,
    headers: HeaderMap,
    query: HashMap<String, String>,
}

impl Asking {
    fn header(&self, name: &str) -> Option<&str> {
        // Names in headers may be more than ASCII.
        std::str::from_utf8(self.headers.get(name)?.as_bytes()).ok()
    }

    fn asks(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }

    /// Metadata that it sets, or with an empty value removes, by names behind `prefix`. Errors: too much of it.
    fn meta(&self, prefix: &str) -> Result<Vec<(String, String)>, Refusal> {
        let mut meta = Vec::new();
        for (name, value) in &self.headers {
            let text = || String::from_utf8_lossy(value.as_bytes()).into_owned();
            if let Some(name) = name.as_str().strip_prefix(prefix) {
                meta.push((name.to_owned(), text()));
            }
            let removed = prefix.replacen("x-", "x-remove-", 1);
            if let Some(name) = name.as_str().strip_prefix(&removed) {
                meta.push((name.to_owned(), String::new()));
            }
        }
        let fits = |(name, value): &(String, String)| {
            (1..=META_NAME_MAX).contains(&name.len()) && value.len() <= META_VALUE_MAX
        };
        let bytes: usize = meta
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        match meta.len() <= META_COUNT_MAX && bytes <= META_BYTES_MAX && meta.iter().all(fits) {
            true => Ok(meta),
            false => Err(Refusal(
                StatusCode::BAD_REQUEST,
                "a metadata name is empty or too long, or there is too much metadata".to_owned(),
            )),
        }
    }
}

fn put(response: &mut Response, name: &str, value: &str) {
    let name = HeaderName::from_bytes(name.as_bytes());
    // What programs have set may be no header.
    if let (Ok(name), Some(value)) = (name, header_value(value)) {
        response.headers_mut().insert(name, value);
    }
}

impl Swift {
    /// Of a volume, for those who have one of the keys. `name`: the volume's; `scheme`: of the URLs that clients are given.
    pub fn new(
        objects: Arc<Objects>,
        keys: &Arc<Keys>,
        name: &str,
        scheme: &'static str,
    ) -> Arc<Self> {
        Arc::new(Self {
            objects,
            keys: Arc::clone(keys),
            account: format!("AUTH_{name}"),
            scheme,
        })
    }

    /// Whether a request speaks this protocol.
    pub(crate) fn is_asked(request: &Request) -> bool {
        let path = request.uri().path();
        let says = |name: &str| request.headers().contains_key(name);
        // With a virtual host, the path is an S3 key and can begin with anything.
        if crate::s3::is_signed(request) {
            return false;
        }
        match path {
            "/v1" => true,
            "/auth/v1.0" | "/auth/v1.0/" => says("x-auth-user") || says("x-storage-user"),
            "/info" => !says("authorization") && request.uri().query().is_none(),
            path => path.starts_with("/v1/"),
        }
    }

    /// Answers such a request.
    pub(crate) async fn answer(&self, request: Request) -> Response {
        let asked = request
            .extensions()
            .get::<Asked>()
            .cloned()
            .unwrap_or_default();
        let answer = self.route(request, &asked).await;
        let mut response = answer.unwrap_or_else(IntoResponse::into_response);
        if response.status() == StatusCode::UNAUTHORIZED {
            put(
                &mut response,
                "www-authenticate",
                &format!("Swift realm=\"{}\"", self.account),
            );
        }
        response
    }

    async fn route(&self, request: Request, asked: &Asked) -> Answer {
        let (parts, body) = request.into_parts();
        let query = parameters(parts.uri.query().unwrap_or_default());
        let asking = Asking {
            method: parts.method,
            query: query.collect(),
            headers: parts.headers,
        };
        let path = parts.uri.path();
        if path == "/info" {
            return Ok(info());
        }
        if path.starts_with("/auth/") {
            let scheme = Scheme::of(&parts.extensions);
            return self.login(&asking, &parts.uri, scheme.unwrap_or(self.scheme));
        }
        let key = self.admit(&asking)?;
        // Metrics have a label for each.
        if !["GET", "HEAD", "PUT", "POST", "DELETE", "COPY"].contains(&asking.method.as_str()) {
            return Err(not_allowed());
        }
        let unreadable = || {
            Refusal(
                StatusCode::PRECONDITION_FAILED,
                "the path is not valid UTF-8".to_owned(),
            )
        };
        let path = unescape(path).ok_or_else(unreadable)?;
        let mut names = path.splitn(5, '/').skip(2);
        let account = names.next().unwrap_or_default();
        if account.is_empty() {
            return Err(Refusal(
                StatusCode::PRECONDITION_FAILED,
                "the path does not name an account".to_owned(),
            ));
        }
        if account != self.account {
            return Err(Refusal(
                StatusCode::FORBIDDEN,
                format!("this gateway serves only the account {}", self.account),
            ));
        }
        let names = (
            names.next().filter(|name| !name.is_empty()),
            names.next().filter(|name| !name.is_empty()),
        );
        let what = match names {
            (None, _) => "Account",
            (Some(_), None) => "Container",
            (Some(_), Some(_)) => "Object",
        };
        asked.set(format!("{}{what}", asking.method), key);
        if let Err(refusal) = operations::check(&asking, &self.account) {
            if names.0.is_none() && asking.query.contains_key("bulk-delete") {
                return manifests::delete_placeholder(body).await.ok_or(refusal);
            }
            return Err(refusal);
        }
        match names {
            (None, _) => self.account(&asking).await,
            (Some(container), None) => self.container(&asking, container).await,
            (Some(container), Some(object)) => self.object(&asking, body, container, object).await,
        }
    }
}

fn not_allowed() -> Refusal {
    Refusal(
        StatusCode::METHOD_NOT_ALLOWED,
        "this method is not supported".to_owned(),
    )
}

/// What clients go by.
fn info() -> Response {
    let limits = json!({
        "swift": {
            "version": "2.38",
            "max_file_size": body::BYTES_MAX,
            "max_meta_name_length": META_NAME_MAX,
            "max_meta_value_length": META_VALUE_MAX,
            "max_meta_count": META_COUNT_MAX,
            "max_meta_overall_size": META_BYTES_MAX,
            "max_header_size": 8192,
            "max_object_name_length": 1024,
            "max_container_name_length": 255,
            "max_account_name_length": 255,
            "container_listing_limit": LIST_MAX,
            "account_listing_limit": LIST_MAX,
            "extra_header_count": 0,
            "allow_account_management": false,
            "policies": [{ "name": POLICY, "aliases": POLICY, "default": true }],
        },
        "slo": {
            "max_manifest_segments": manifests::SEGMENTS_MAX,
            "max_manifest_size": manifests::BYTES_MAX,
            "min_segment_size": 1,
        },
        "s3api": { "allow_multipart_uploads": true, "min_segment_size": parts::PART_BYTES_MIN, "max_upload_part_num": parts::PARTS_MAX },
        "tempauth": { "account_acls": false },
    });
    let mut response = limits.to_string().into_response();
    put(
        &mut response,
        "content-type",
        "application/json; charset=UTF-8",
    );
    response
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    #[test]
    fn requests_are_told_apart() {
        let asks = |path: &str, header: &'static str| {
            let request = Request::builder().uri(path).header(header, "x");
            Swift::is_asked(&request.body(Body::empty()).unwrap())
        };
        assert!(asks("/v1/AUTH_a/b", "x-auth-token"));
        assert!(asks("/auth/v1.0", "x-auth-user"));
        assert!(asks("/info", "host"));
        // Buckets called auth and info.
        assert!(!asks("/auth/v1.0", "authorization"));
        assert!(!asks("/info", "authorization"));
        assert!(!asks("/v12/a", "host"));
    }
}
