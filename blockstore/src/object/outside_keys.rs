//! Keys of a bucket that nobody gave: those of the environment, or of a role that this process, its container or its machine has.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use object_store::Error;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider};
use object_store::client::CredentialProvider;

use super::fault::innermost;
use super::s3::S3Place;
use crate::StoreError;

/// What the environment says of keys, and where they are.
pub(super) struct OutsideKeys {
    settings: Vec<(AmazonS3ConfigKey, String)>,
    source: &'static str,
}

/// Whether a setting is about keys. The environment's other ones (an endpoint, a region, a checksum) are about other buckets.
fn is_about_keys(key: &AmazonS3ConfigKey) -> bool {
    use AmazonS3ConfigKey as Key;
    matches!(
        key,
        Key::AccessKeyId
            | Key::SecretAccessKey
            | Key::Token
            | Key::WebIdentityTokenFile
            | Key::RoleArn
            | Key::RoleSessionName
            | Key::StsEndpoint
            | Key::ContainerCredentialsRelativeUri
            | Key::ContainerCredentialsFullUri
            | Key::ContainerAuthorizationTokenFile
            | Key::MetadataEndpoint
            | Key::ImdsV1Fallback
    )
}

/// Whether this machine says that it is an instance of Amazon's cloud. Nobody else is asked for keys: elsewhere that address may be
/// anybody's, or nobody's.
fn is_instance() -> bool {
    let said = |path: &str, what: &str| {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        text.to_ascii_lowercase().contains(what)
    };
    said("/sys/class/dmi/id/sys_vendor", "amazon ec2")
        || said("/sys/class/dmi/id/bios_version", "amazon")
        || said("/sys/hypervisor/uuid", "ec2")
}

impl OutsideKeys {
    /// Looks for them; asks nobody yet.
    ///
    /// Errors: `Denied`, when there are none.
    pub(super) fn find(bucket: &str) -> Result<Self, StoreError> {
        let variables =
            std::env::vars().filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty());
        let settings: Vec<_> = variables
            .filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value)))
            .filter(|(key, _)| is_about_keys(key))
            .collect();
        let disabled = std::env::var("AWS_EC2_METADATA_DISABLED")
            .is_ok_and(|value| value.eq_ignore_ascii_case("true"));
        let has = |wanted| settings.iter().any(|(key, _)| *key == wanted);
        let source = if has(AmazonS3ConfigKey::AccessKeyId) {
            "AWS_ACCESS_KEY_ID"
        } else if has(AmazonS3ConfigKey::WebIdentityTokenFile) {
            "the role of AWS_WEB_IDENTITY_TOKEN_FILE"
        } else if has(AmazonS3ConfigKey::ContainerCredentialsRelativeUri)
            || has(AmazonS3ConfigKey::ContainerCredentialsFullUri)
        {
            "the container's role"
        } else if !disabled && (has(AmazonS3ConfigKey::MetadataEndpoint) || is_instance()) {
            "the instance's role (metadata service)"
        } else {
            return Err(StoreError::Denied {
                operation: "open",
                key: bucket.to_owned(),
                detail:
                    "no access key was given, and neither the AWS_* variables nor a role of this \
                     machine provide credentials; specify an access key"
                        .to_owned(),
            });
        };
        Ok(Self { settings, source })
    }

    /// A client's builder that would ask for them.
    pub(super) fn builder(&self, place: &S3Place) -> AmazonS3Builder {
        let begun = AmazonS3Builder::new()
            .with_bucket_name(&place.bucket)
            .with_region(&place.region);
        let settings = self.settings.iter();
        settings.fold(begun, |builder, (key, value)| {
            builder.with_config(*key, value)
        })
    }

    /// `provider`, which says where it asked when it has nothing.
    pub(super) fn over(&self, provider: &AwsCredentialProvider) -> AwsCredentialProvider {
        Arc::new(Named {
            provider: Arc::clone(provider),
            source: self.source,
            worked: AtomicBool::new(false),
        })
    }
}

#[derive(Debug)]
struct Named {
    provider: AwsCredentialProvider,
    source: &'static str,
    worked: AtomicBool,
}

#[async_trait]
impl CredentialProvider for Named {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        match self.provider.get_credential().await {
            Ok(keys) => {
                self.worked.store(true, Ordering::Relaxed);
                Ok(keys)
            }
            // It will again: the request is tried until its deadline.
            Err(error) if self.worked.load(Ordering::Relaxed) => Err(error),
            Err(error) => Err(Error::Unauthenticated {
                path: String::new(),
                source: format!(
                    "{} provided no credentials ({})",
                    self.source,
                    innermost(&error)
                )
                .into(),
            }),
        }
    }
}
