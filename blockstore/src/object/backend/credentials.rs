//! Keeps the credentials of S3, Azure and GCS current.
//!
//! - `refresh` caches them, and replaces them before they expire.
//! - `rejections` replaces them when the store rejects them.
//! - `tokens` fetches those of Azure and GCS, as `aws_credentials` does for S3.

mod refresh;
mod rejections;
mod tokens;

use std::sync::Arc;
use std::time::SystemTime;

use async_trait::async_trait;
use object_store::aws::AwsCredential;
use object_store::azure::AzureCredential;
use object_store::gcp::GcpCredential;
use reqwest::header::HeaderMap;

pub(in crate::object) use self::refresh::Refreshing;
pub(in crate::object) use self::rejections::renewing;
pub(super) use self::tokens::{Identities, Tokens};

/// Why credentials that are not [`Credential::is_well_formed`] cannot be used.
pub(in crate::object) const MALFORMED: &str = "the access key or token contains a line break or \
     another control character; remove it, and check whether its file has CRLF line endings";

/// A source of credentials.
#[async_trait]
pub(in crate::object) trait Fetch: Send + Sync + 'static {
    type Credential: Credential;

    /// Asks the source itself, and no cache.
    async fn fetch(&self) -> Result<Fetched<Self::Credential>, Failure>;
}

pub(in crate::object) struct Fetched<T> {
    pub(in crate::object) credential: Arc<T>,
    pub(in crate::object) expiry: Option<SystemTime>,
}

/// Why a source provided no credentials.
pub(in crate::object) struct Failure {
    pub(in crate::object) why: String,
    /// The source was busy or unreachable, which says nothing about the identity.
    pub(in crate::object) is_transient: bool,
}

impl Failure {
    pub(in crate::object) fn permanent(why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            is_transient: false,
        }
    }
}

/// The credentials of one cloud.
pub(in crate::object) trait Credential:
    PartialEq + Send + Sync + 'static
{
    /// The parts that every request carries in its headers.
    fn sent(&self) -> Vec<&str>;

    /// `object_store` panics when it signs with other credentials.
    fn is_well_formed(&self) -> bool {
        !self.sent().iter().any(|it| it.contains(char::is_control))
    }

    /// Whether a request with these headers uses these credentials.
    fn is_used_by(&self, headers: &HeaderMap) -> bool {
        let values = ["authorization", "x-amz-security-token"]
            .map(|name| headers.get(name).map_or(&[][..], |it| it.as_bytes()))
            .map(String::from_utf8_lossy);
        let is_sent = |part: &str| values.iter().any(|it| it.contains(part));
        self.sent().into_iter().all(is_sent)
    }
}

impl Credential for AwsCredential {
    fn sent(&self) -> Vec<&str> {
        vec![
            self.key_id.as_str(),
            self.token.as_deref().unwrap_or_default(),
        ]
    }
}

impl Credential for AzureCredential {
    fn sent(&self) -> Vec<&str> {
        match self {
            Self::BearerToken(token) => vec![token.as_str()],
            Self::AccessKey(_) | Self::SASToken(_) => Vec::new(),
        }
    }
}

impl Credential for GcpCredential {
    fn sent(&self) -> Vec<&str> {
        vec![self.bearer.as_str()]
    }
}
