//! What the clouds share: addresses, facts about the machine, and plain requests.

use object_store::Error;
use object_store::client::{HttpClient, HttpRequest};
use reqwest::{Method, Url};

/// Whether requests can be sent to `text`. `object_store` passes a URL through two parsers, and
/// panics if either rejects it.
pub(in crate::object) fn is_url(text: &str) -> bool {
    let has_scheme = |it: HttpRequest| matches!(it.uri().scheme_str(), Some("http" | "https"));
    Url::parse(text).is_ok() && request(Method::GET, text, String::new()).is_ok_and(has_scheme)
}

/// The parts of `SCHEME://AUTHORITY/PATH`. The path has no slashes at its ends.
pub(super) struct Address<'a> {
    pub(super) scheme: &'a str,
    pub(super) authority: &'a str,
    pub(super) path: &'a str,
}

impl<'a> Address<'a> {
    /// The error says what is wrong.
    pub(super) fn parse(address: &'a str) -> Result<Self, &'static str> {
        if address.contains(['?', '#']) {
            return Err("it has a query or a fragment, but a token belongs in the secret key");
        }
        if address.contains(|it: char| it.is_whitespace() || it.is_control()) {
            return Err("it contains a space");
        }
        let (scheme, rest) = address.split_once("://").unwrap_or(("", address));
        let (authority, path) = first_segment(rest);
        Ok(Self {
            scheme,
            authority,
            path,
        })
    }

    /// `http://HOST` or `https://HOST`, if the scheme is one of them or `short+` one of them.
    pub(super) fn endpoint(&self, short: &str) -> Result<String, &'static str> {
        let scheme = self.scheme.strip_prefix(short);
        let scheme = scheme.and_then(|rest| rest.strip_prefix('+'));
        let scheme = scheme.unwrap_or(self.scheme);
        if !matches!(scheme, "http" | "https") {
            return Err("its scheme is missing or unknown");
        }
        let endpoint = format!("{scheme}://{}", self.authority);
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "-._:[]".contains(it);
        match self.authority.chars().all(is_plain) && is_url(&endpoint) {
            true => Ok(endpoint),
            false => Err("its host is invalid"),
        }
    }
}

/// The first segment of a path, and the rest.
pub(super) fn first_segment(path: &str) -> (&str, &str) {
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    (first, rest.trim_matches('/'))
}

/// An address for messages. Portals show addresses with a SAS token as their query.
pub(super) fn without_query(address: &str) -> &str {
    address.split(['?', '#']).next().unwrap_or_default()
}

/// What a process can learn about its surroundings without sending a request.
pub(super) trait Machine {
    /// An environment variable, unless it is empty.
    fn variable(&self, name: &str) -> Option<String>;
    /// A file's content, if it is readable.
    fn file(&self, path: &str) -> Option<String>;
}

/// The machine that this process runs on.
pub(super) struct ThisMachine;

impl Machine for ThisMachine {
    fn variable(&self, name: &str) -> Option<String> {
        let value = std::env::var(name).ok()?;
        Some(value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    fn file(&self, path: &str) -> Option<String> {
        std::fs::read_to_string(path).ok()
    }
}

/// Variables and files by name.
#[cfg(test)]
impl Machine for &[(&str, &str)] {
    fn variable(&self, name: &str) -> Option<String> {
        let found = self.iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| (*value).to_owned())
    }

    fn file(&self, path: &str) -> Option<String> {
        self.variable(path)
    }
}

pub(in crate::object) fn generic(
    error: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> Error {
    Error::Generic {
        store: "HTTP",
        source: error.into(),
    }
}

/// A request that `object_store` has no call for.
pub(in crate::object) fn request(
    method: Method,
    url: &str,
    body: String,
) -> Result<HttpRequest, Error> {
    let length = body.len();
    let mut request = HttpRequest::new(body.into());
    *request.method_mut() = method;
    *request.uri_mut() = url.try_into().map_err(generic)?;
    let headers = request.headers_mut();
    headers.insert(reqwest::header::CONTENT_LENGTH, length.into());
    Ok(request)
}

/// A response to such a request.
pub(in crate::object) struct Response {
    pub(in crate::object) status: u16,
    pub(in crate::object) body: String,
}

impl Response {
    pub(in crate::object) async fn to(
        client: &HttpClient,
        request: HttpRequest,
    ) -> Result<Self, Error> {
        let response = client.execute(request).await.map_err(generic)?;
        let status = response.status().as_u16();
        let body = response.into_body().bytes().await.map_err(generic)?;
        let body = String::from_utf8_lossy(&body).into_owned();
        Ok(Self { status, body })
    }

    pub(in crate::object) fn success(self) -> Result<(), Error> {
        self.into_body().map(drop)
    }

    /// Reports a failure in the form that `object_store` uses, so that it is classified alike.
    pub(in crate::object) fn into_body(self) -> Result<String, Error> {
        let Self { status, body } = self;
        if (200..300).contains(&status) {
            return Ok(body);
        }
        let source = format!("status code: {status}: {body}").into();
        let path = String::new();
        match status {
            404 => Err(Error::NotFound { path, source }),
            409 => Err(Error::AlreadyExists { path, source }),
            _ => Err(generic(source)),
        }
    }
}
