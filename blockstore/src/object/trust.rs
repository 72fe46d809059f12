//! The certificate authorities that connections to object stores trust.
//!
//! These are the system's, those added with [`trust_ca`], and those in `AWS_CA_BUNDLE`. The private
//! ones add to the system's, because one process may use a private bucket and a public one.

use std::io::Read;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use aws_sdk_s3::config::SharedHttpClient;
use aws_smithy_http_client::proxy::ProxyConfig;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{Provider, TlsContext, TrustStore};
use parking_lot::Mutex;

use super::fault::innermost;
use crate::StoreError;

/// A bundle of all public authorities has about 200 KiB. The limit stops a read of `/dev/zero`.
const BUNDLE_BYTES_MAX: u64 = 8 << 20;

const ADVICE: &str = "install the system's CA certificates (package ca-certificates), or name the \
     server's CA with --bucket-ca or AWS_CA_BUNDLE";

static ADDED: Mutex<Vec<Bundle>> = Mutex::new(Vec::new());

/// Whether the system has a CA store. Without one, reqwest cannot build its default client.
static HAS_SYSTEM_STORE: LazyLock<bool> =
    LazyLock::new(|| reqwest::Client::builder().build().is_ok());

/// Trusts the CA certificates in a PEM file for every bucket that this process opens from now on,
/// in addition to the system's. The file is read once.
///
/// # Errors
///
/// `Invalid` if the file cannot be read or holds no valid certificate.
pub fn trust_ca(file: &Path) -> Result<(), StoreError> {
    let bundle = Bundle::read(file, "the bucket's CA file")?;
    let mut added = ADDED.lock();
    if !added.iter().any(|other| other.pem == bundle.pem) {
        added.push(bundle);
    }
    Ok(())
}

/// Certificates that rustls accepts as roots. The AWS SDK panics on any others.
#[derive(Clone, Debug)]
struct Bundle {
    pem: Arc<[u8]>,
    certificates: Vec<reqwest::Certificate>,
}

impl Bundle {
    fn read(file: &Path, what: &str) -> Result<Self, StoreError> {
        let invalid =
            |why: &str| StoreError::Invalid(format!("cannot use {what} {}: {why}", file.display()));
        let mut pem = Vec::new();
        std::fs::File::open(file)
            .and_then(|file| file.take(BUNDLE_BYTES_MAX + 1).read_to_end(&mut pem))
            .map_err(|error| invalid(&error.to_string()))?;
        if pem.len() as u64 > BUNDLE_BYTES_MAX {
            return Err(invalid("it is too large for a bundle of certificates"));
        }
        let damaged = |_| invalid("it contains a damaged certificate");
        let certificates = reqwest::Certificate::from_pem_bundle(&pem).map_err(damaged)?;
        if certificates.is_empty() {
            return Err(invalid("it contains no certificate in PEM format"));
        }
        let client = reqwest::Client::builder().tls_certs_only(certificates.clone());
        client.build().map_err(damaged)?;
        Ok(Self {
            pem: pem.into(),
            certificates,
        })
    }
}

/// The authorities of one client.
#[derive(Clone, Debug)]
pub(super) struct Trust {
    system: bool,
    private: Vec<Bundle>,
}

impl Trust {
    /// Errors: `Invalid` if the bucket uses TLS, and there is no authority or `AWS_CA_BUNDLE` is
    /// unusable.
    pub(super) fn for_bucket(bucket: &str, uses_tls: bool) -> Result<Self, StoreError> {
        let mut private = ADDED.lock().clone();
        if let Some(file) = std::env::var_os("AWS_CA_BUNDLE").filter(|file| !file.is_empty()) {
            match Bundle::read(Path::new(&file), "AWS_CA_BUNDLE") {
                Ok(bundle) => private.push(bundle),
                Err(error) if uses_tls => return Err(error),
                // Only the source of the credentials could need it.
                Err(error) => tracing::warn!("{error}"),
            }
        }
        let system = *HAS_SYSTEM_STORE;
        if uses_tls && !system && private.is_empty() {
            return Err(StoreError::Invalid(format!(
                "bucket `{bucket}` uses TLS, but this machine has no CA certificates; {ADVICE}"
            )));
        }
        Ok(Self { system, private })
    }

    pub(super) fn for_reqwest(&self) -> reqwest::ClientBuilder {
        let private = self.private.iter().flat_map(|it| it.certificates.clone());
        match self.system {
            true => reqwest::Client::builder().tls_certs_merge(private),
            false => reqwest::Client::builder().tls_certs_only(private),
        }
    }

    pub(super) fn for_aws_sdk(&self, proxy: ProxyConfig) -> SharedHttpClient {
        let store = TrustStore::empty().with_native_roots(self.system);
        let store = self.private.iter().fold(store, |store, bundle| {
            store.with_pem_certificate(&*bundle.pem)
        });
        let tls = TlsContext::builder().with_trust_store(store).build();
        let tls = tls.expect("building a context checks nothing");
        // `build_https` would ignore the proxy.
        aws_smithy_http_client::Builder::new().build_with_connector_fn(move |settings, runtime| {
            let mut connector = aws_smithy_http_client::Connector::builder()
                .tls_provider(Provider::Rustls(CryptoMode::AwsLc))
                .tls_context(tls.clone())
                .proxy_config(proxy.clone());
            connector.set_connector_settings(settings.cloned());
            connector.set_sleep_impl(runtime.and_then(|runtime| runtime.sleep_impl()));
            connector.build()
        })
    }
}

/// What to tell the user if `error` occurred because no trusted authority signed a certificate.
pub(super) fn untrusted(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let cause = innermost(error);
    // A trusted authority with the same name and another key gives the second.
    (cause.contains("UnknownIssuer") || cause.contains("certificate: BadSignature"))
        .then(|| format!("the server's certificate is not signed by a trusted CA; {ADVICE}"))
}
