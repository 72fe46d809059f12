//! Fetches credentials again when the store rejects them, and has the request retried.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::client::{
    HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use parking_lot::Mutex;
use reqwest::Method;

use super::{Credential, Fetch, Refreshing};

/// The error codes for expired or unknown credentials. `AccessDenied` is not one of them, because
/// new credentials of the same identity have the same permissions.
const CODES: [&str; 9] = [
    "AuthenticationFailed",
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidAuthenticationInfo",
    "InvalidSecurity",
    "InvalidToken",
    "SecurityTokenExpired",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
];

/// Wraps the client of a bucket that signs with `credentials`. A rejection that new credentials
/// may resolve becomes a transport error, which the request layer retries within its deadline.
pub(in crate::object) fn renewing<F: Fetch>(
    client: HttpClient,
    credentials: &Arc<Refreshing<F>>,
) -> HttpClient {
    let credentials = Arc::clone(credentials);
    HttpClient::new(Renewing {
        unproven: Mutex::new(None),
        client,
        credentials,
    })
}

struct Renewing<F: Fetch> {
    client: HttpClient,
    credentials: Arc<Refreshing<F>>,
    /// Credentials that replace rejected ones, until this bucket accepts a request.
    unproven: Mutex<Option<Arc<F::Credential>>>,
}

impl<F: Fetch> Renewing<F> {
    /// Whether there are other credentials to try. `None` stands for ones that are already replaced.
    async fn renew(&self, used: Option<Arc<F::Credential>>) -> Result<bool, String> {
        let Some(used) = used else {
            return Ok(true);
        };
        // A source may issue new tokens for a revoked identity without end. The user then needs
        // the store's error, and not a timeout.
        if self.unproven.lock().as_ref() == Some(&used) {
            self.credentials.start_fetch();
            return Ok(false);
        }
        let is_replaced = self.credentials.replace(&used).await?;
        if is_replaced {
            *self.unproven.lock() = self.credentials.current();
        }
        Ok(is_replaced)
    }
}

impl<F: Fetch> fmt::Debug for Renewing<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewing").finish_non_exhaustive()
    }
}

#[async_trait]
impl<F: Fetch> HttpService for Renewing<F> {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // A refresh may have ended since the request was signed.
        let used = self.credentials.current();
        let used = used.filter(|it| it.is_used_by(request.headers()));
        let is_head = request.method() == Method::HEAD;
        let response = self.client.execute(request).await?;
        let status = response.status();
        if !matches!(status.as_u16(), 400 | 401 | 403) {
            *self.unproven.lock() = None;
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        let text = String::from_utf8_lossy(&body).into_owned();
        let code = CODES
            .into_iter()
            .find(|it| text.contains(&format!("<Code>{it}")));
        let is_certain = code.is_some() || status.as_u16() == 401;
        // The response to a HEAD has no body that could tell the reason.
        let renewed = if is_certain || is_head {
            self.renew(used).await
        } else {
            Ok(false)
        };
        let why = match renewed {
            Ok(true) => "they have been replaced".to_owned(),
            Err(why) if is_certain || status.as_u16() == 400 => why,
            _ => return Ok(HttpResponse::from_parts(head, body.into())),
        };
        let code = code.unwrap_or(status.as_str());
        let why = format!("the store rejected the credentials ({code}), and {why}");
        Err(HttpError::new(
            HttpErrorKind::Request,
            std::io::Error::other(why),
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use object_store::client::CredentialProvider;
    use object_store::gcp::GcpCredential;

    use super::super::{Failure, Fetched};
    use super::*;

    /// Provides the tokens 1, 2 and so on, but none above `last`.
    struct Source {
        calls: AtomicU32,
        last: u32,
    }

    #[async_trait]
    impl Fetch for Source {
        type Credential = GcpCredential;

        async fn fetch(&self) -> Result<Fetched<GcpCredential>, Failure> {
            let bearer = self
                .last
                .min(self.calls.fetch_add(1, Relaxed) + 1)
                .to_string();
            let credential = Arc::new(GcpCredential { bearer });
            Ok(Fetched {
                credential,
                expiry: None,
            })
        }
    }

    #[derive(Debug)]
    struct Store {
        valid: &'static str,
        status: u16,
        code: &'static str,
    }

    #[async_trait]
    impl HttpService for Store {
        async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
            let mut response = HttpResponse::new(format!("<Code>{}</Code>", self.code).into());
            if request.headers()["authorization"] != self.valid {
                *response.status_mut() = self.status.try_into().unwrap();
            }
            Ok(response)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_requests_share_one_fetch_and_are_retried_only_if_that_can_help() {
        for (method, status, code, last, valid, expected) in [
            (Method::GET, 400, "ExpiredToken", 9, "2", (200, 2)),
            (Method::PUT, 403, "InvalidAccessKeyId", 9, "2", (200, 2)),
            (Method::GET, 401, "", 9, "2", (200, 2)),
            (Method::HEAD, 400, "", 9, "2", (200, 2)),
            (Method::GET, 403, "AccessDenied", 9, "2", (403, 1)),
            // The source has nothing newer.
            (Method::GET, 400, "ExpiredToken", 1, "2", (400, 1)),
            // The identity is revoked, but its source still issues tokens.
            (Method::GET, 401, "", 9, "none", (401, 2)),
        ] {
            let calls = AtomicU32::new(0);
            let credentials = Arc::new(Refreshing::new(Source { calls, last }));
            let client = renewing(
                HttpClient::new(Store {
                    valid,
                    status,
                    code,
                }),
                &credentials,
            );
            let send = async || {
                for attempt in 1..5 {
                    let token = credentials.get_credential().await.unwrap();
                    let mut request = HttpRequest::new(String::new().into());
                    *request.method_mut() = method.clone();
                    let headers = request.headers_mut();
                    headers.insert("authorization", token.bearer.parse().unwrap());
                    if let Ok(response) = client.execute(request).await {
                        return (response.status().as_u16(), attempt);
                    }
                }
                panic!("the request is retried without end");
            };
            let outcomes = futures::future::join_all((0..8).map(|_| send())).await;
            assert_eq!(outcomes, [expected; 8], "{method} {status} {code}");
        }
    }
}
