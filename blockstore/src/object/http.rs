//! The settings of the HTTP clients that reach object stores.

use std::time::Duration;

use object_store::client::{HttpClient, HttpConnector};
use object_store::{BackoffConfig, ClientOptions, RetryConfig};

use super::flow::Connector;
use super::trust::Trust;
use crate::{StoreError, StoreOptions};

/// Long enough for a slow TLS handshake, short enough that a dead address leaves time for retries.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// What a builder of `object_store` needs to send requests.
#[derive(Clone, Debug)]
pub(crate) struct Http {
    pub(super) client: ClientOptions,
    pub(super) connector: Connector,
    pub(super) retry: RetryConfig,
}

impl Http {
    /// A connector for a metadata service. It ignores `HTTP_PROXY`, because a proxy cannot reach
    /// this machine's service, and must not see its secrets.
    pub(super) fn without_proxy(&self) -> object_store::Result<Shared> {
        let builder = self.connector.trust.for_reqwest().no_proxy();
        let client = builder.connect_timeout(CONNECT_TIMEOUT).build();
        let client = client.map_err(|error| object_store::Error::Generic {
            store: "HTTP",
            source: Box::new(error),
        })?;
        Ok(Shared(HttpClient::new(client)))
    }
}

/// Hands out one HTTP client again, because building another would load the CA store again.
#[derive(Debug)]
pub(super) struct Shared(pub(super) HttpClient);

impl HttpConnector for Shared {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

/// The settings for `bucket`, whose endpoint has the scheme `https` if `uses_tls` is set.
///
/// Errors: `Invalid` if the bucket uses TLS and no CA certificates are available.
pub(crate) fn settings(
    bucket: &str,
    uses_tls: bool,
    options: &StoreOptions,
) -> Result<Http, StoreError> {
    let trust = Trust::for_bucket(bucket, uses_tls)?;
    let client = ClientOptions::new()
        .with_allow_http(true)
        .with_connect_timeout(CONNECT_TIMEOUT)
        // The retry loop of `Bucket` sees whether any bytes move, and sets the timeout.
        .with_timeout_disabled()
        .with_pool_idle_timeout(Duration::from_secs(60))
        .with_pool_max_idle_per_host(options.uploads_max + options.downloads_max);
    Ok(Http {
        client: trust.for_object_store(client)?,
        connector: Connector {
            connect_timeout: CONNECT_TIMEOUT,
            uploads_max: options.uploads_max,
            trust,
        },
        // Ours is the only retry loop, so that retries are counted and share one deadline.
        retry: RetryConfig {
            backoff: BackoffConfig::default(),
            max_retries: 0,
            retry_timeout: options.deadline,
        },
    })
}
