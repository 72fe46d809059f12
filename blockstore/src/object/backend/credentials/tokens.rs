//! Fetches the access tokens of Azure and GCS with the providers of `object_store`.
//!
//! A provider hides the expiry, drops a token minutes before it, and keeps one that the store has
//! rejected. So each fetch builds a new provider, and reads the expiry from the token's response.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use heliofs_proto::process::PerProcess;
use object_store::client::{
    CredentialProvider, HttpClient, HttpError, HttpRequest, HttpResponse, HttpService,
};
use parking_lot::Mutex;
use serde_json::Value;

use super::{Credential, Failure, Fetch, Fetched, Refreshing};
use crate::object::fault::innermost;
use crate::object::http::Shared;

/// The lifetime of a token that `object_store` signs itself, with a service account's key.
const SELF_SIGNED_LIFETIME: Duration = Duration::from_secs(3600);

/// After a stalled fetch, this leaves time for another one within the deadline of a read.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Azure's metadata service responds with 410 while it is being updated.
const BUSY: [u16; 7] = [408, 410, 429, 500, 502, 503, 504];

/// The buckets of a process share the token of each identity, so that one which is opened during an
/// outage of the identity service works too.
pub(in crate::object) type Identities<K, T> =
    PerProcess<Mutex<HashMap<K, Arc<Refreshing<Tokens<T>>>>>>;

type Built<T> = Result<Arc<dyn CredentialProvider<Credential = T>>, String>;

pub(in crate::object) struct Tokens<T> {
    name: &'static str,
    client: HttpClient,
    build: Box<dyn Fn(Shared) -> Built<T> + Send + Sync>,
}

impl<T> Tokens<T> {
    /// `build` makes a provider that uses the given connector. It is called once here, so that
    /// wrong settings fail before the first request.
    pub(in crate::object) fn new(
        name: &'static str,
        Shared(client): Shared,
        build: impl Fn(Shared) -> Built<T> + Send + Sync + 'static,
    ) -> Result<Self, String> {
        build(Shared(client.clone()))?;
        let build = Box::new(build);
        Ok(Self {
            name,
            client,
            build,
        })
    }

    fn failure(&self, reason: &str, is_transient: bool) -> Failure {
        let why = format!("{} provided no credentials ({reason})", self.name);
        Failure { why, is_transient }
    }
}

#[async_trait]
impl<T: Credential> Fetch for Tokens<T> {
    type Credential = T;

    async fn fetch(&self) -> Result<Fetched<T>, Failure> {
        let expiry = Arc::new(OnceLock::new());
        let client = HttpClient::new(ReadsExpiry {
            client: self.client.clone(),
            expiry: Arc::clone(&expiry),
        });
        let provider = (self.build)(Shared(client)).map_err(Failure::permanent)?;
        let credential = tokio::time::timeout(TIMEOUT, provider.get_credential())
            .await
            .map_err(|_| self.failure("it did not respond", true))?
            .map_err(|error| self.failure(&innermost(&error), is_transient(&error)))?;
        let self_signed = SystemTime::now() + SELF_SIGNED_LIFETIME;
        let expiry = Some(expiry.get().copied().unwrap_or(self_signed));
        Ok(Fetched { credential, expiry })
    }
}

fn is_transient(error: &(dyn std::error::Error + 'static)) -> bool {
    let reason = innermost(error);
    let mut causes = std::iter::successors(Some(error), |cause| cause.source());
    causes.any(|cause| cause.is::<HttpError>())
        || BUSY
            .iter()
            .any(|it| reason.contains(&format!("responded with {it}")))
}

#[derive(Debug)]
struct ReadsExpiry {
    client: HttpClient,
    expiry: Arc<OnceLock<SystemTime>>,
}

#[async_trait]
impl HttpService for ReadsExpiry {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = self.client.execute(request).await?.into_parts();
        let body = body.bytes().await?;
        if let Some(expiry) = expiry_in(&body, SystemTime::now()) {
            self.expiry.get_or_init(|| expiry);
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

/// OAuth gives a lifetime as a number, and Azure's managed identity a Unix time as text.
fn expiry_in(body: &[u8], now: SystemTime) -> Option<SystemTime> {
    let token: Value = serde_json::from_slice(body).ok()?;
    let (from, seconds) = match token["expires_in"].as_u64() {
        Some(lifetime) => (now, lifetime),
        None => (
            SystemTime::UNIX_EPOCH,
            token["expires_on"].as_str()?.parse().ok()?,
        ),
    };
    from.checked_add(Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_expiry_is_read_from_either_form_of_response() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for (body, expected) in [
            (r#"{"expires_in":60}"#, Some(at(160))),
            (r#"{"expires_in":"60","expires_on":"130"}"#, Some(at(130))),
            (r#"{"expires_in":18446744073709551615}"#, None),
            ("[]", None),
        ] {
            assert_eq!(expiry_in(body.as_bytes(), at(100)), expected, "{body}");
        }
    }
}
