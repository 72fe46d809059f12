//! What Azure and GCS share: addresses, credentials found on the machine, and plain requests.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use object_store::Error;
use object_store::client::{CredentialProvider, HttpClient, HttpError, HttpRequest};
use reqwest::Method;

use crate::metrics::Metrics;
use crate::object::attempts::Patience;
use crate::object::fault::{as_error, innermost};
use crate::{StoreError, StoreOptions};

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
        match self.authority.chars().all(is_plain) && reqwest::Url::parse(&endpoint).is_ok() {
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

/// Credentials that name their source when it fails, and whose `Debug` form shows no secret.
pub(super) struct Named<T> {
    provider: Arc<dyn CredentialProvider<Credential = T>>,
    source: &'static str,
    has_worked: AtomicBool,
}

impl<T> Named<T> {
    pub(super) fn new(
        provider: &Arc<dyn CredentialProvider<Credential = T>>,
        source: &'static str,
    ) -> Arc<Self> {
        Arc::new(Self {
            provider: Arc::clone(provider),
            source,
            has_worked: AtomicBool::new(false),
        })
    }
}

impl<T> fmt::Debug for Named<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.source)
    }
}

#[async_trait]
impl<T: Send + Sync> CredentialProvider for Named<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let error = match self.provider.get_credential().await {
            Ok(credential) => {
                self.has_worked.store(true, Ordering::Relaxed);
                return Ok(credential);
            }
            Err(error) => error,
        };
        let reason = innermost(&error);
        let is_busy = ["429", "500", "502", "503", "504"]
            .iter()
            .any(|status| reason.contains(&format!("responded with {status}")));
        let first: &(dyn std::error::Error + 'static) = &error;
        let mut causes = std::iter::successors(Some(first), |cause| cause.source());
        // A timeout or a lost connection says nothing about the identity.
        let is_transient = is_busy || causes.any(|cause| cause.is::<HttpError>());
        let source = format!("{} provided no credentials ({reason})", self.source).into();
        Err(
            match is_transient || self.has_worked.load(Ordering::Relaxed) {
                // The request is retried until its deadline.
                true => Error::Generic {
                    store: "credentials",
                    source,
                },
                false => Error::Unauthenticated {
                    path: String::new(),
                    source,
                },
            },
        )
    }
}

pub(super) fn generic(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic {
        store: "HTTP",
        source: error.into(),
    }
}

/// A request that `object_store` has no call for.
pub(super) fn request(method: Method, url: &str, body: String) -> Result<HttpRequest, Error> {
    let length = body.len();
    let mut request = HttpRequest::new(body.into());
    *request.method_mut() = method;
    *request.uri_mut() = url.try_into().map_err(generic)?;
    let headers = request.headers_mut();
    headers.insert(reqwest::header::CONTENT_LENGTH, length.into());
    Ok(request)
}

/// A response to such a request.
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
}

impl Response {
    pub(super) async fn to(client: &HttpClient, request: HttpRequest) -> Result<Self, Error> {
        let response = client.execute(request).await.map_err(generic)?;
        let status = response.status().as_u16();
        let body = response.into_body().bytes().await.map_err(generic)?;
        let body = String::from_utf8_lossy(&body).into_owned();
        Ok(Self { status, body })
    }

    /// Reports a failure in the form that `object_store` uses, so that it is classified alike.
    pub(super) fn success(self) -> Result<(), Error> {
        let Self { status, body } = self;
        let source = format!("status code: {status}: {body}").into();
        let path = String::new();
        match status {
            200..=299 => Ok(()),
            404 => Err(Error::NotFound { path, source }),
            409 => Err(Error::AlreadyExists { path, source }),
            _ => Err(generic(source)),
        }
    }
}

/// Retries an operation on the bucket itself as those on its objects are retried.
pub(super) async fn retry<T, F>(
    operation: &'static str,
    bucket: &str,
    options: &StoreOptions,
    attempt: impl Fn() -> F,
) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, Error>>,
{
    let once = || {
        let outcome = attempt();
        async move { outcome.await.map_err(|it| as_error(operation, bucket, it)) }
    };
    let (patience, metrics) = (Patience::new(options), Metrics::new(bucket, None));
    patience
        .attempts(&metrics, operation, bucket, 0, once)
        .await
}
