//! The settings of the HTTP clients that reach object stores.

use std::time::Duration;

use object_store::client::{HttpClient, HttpConnector};
use object_store::{BackoffConfig, ClientOptions, RetryConfig};
use rand::seq::SliceRandom;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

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

/// Spreads connections over all servers of a store, because each has a limited bandwidth.
pub(super) struct ShuffledAddresses;

impl Resolve for ShuffledAddresses {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let mut found: Vec<_> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            found.shuffle(&mut rand::rng());
            Ok(Box::new(found.into_iter()) as Addrs)
        })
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
    #[cfg(any(test, feature = "failing"))]
    let in_process = crate::layers::in_process::find(bucket);
    #[cfg(not(any(test, feature = "failing")))]
    let in_process = None::<HttpClient>;
    let trust = Trust::for_bucket(bucket, uses_tls && in_process.is_none())?;
    Ok(Http {
        client: ClientOptions::new().with_allow_http(true),
        connector: Connector {
            connect_timeout: CONNECT_TIMEOUT,
            idle_max: options.uploads_max + options.downloads_max,
            trust,
            in_process,
        },
        // Ours is the only retry loop, so that retries are counted and share one deadline.
        retry: RetryConfig {
            backoff: BackoffConfig::default(),
            max_retries: 0,
            retry_timeout: options.deadline,
        },
    })
}
