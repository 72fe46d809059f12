//! Asks a profile or a role for credentials.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use aws_config::ecs::EcsCredentialsProvider;
use aws_config::imds::credentials::ImdsCredentialsProvider;
use aws_config::profile::ProfileFileCredentialsProvider;
use aws_config::provider_config::ProviderConfig;
use aws_config::timeout::TimeoutConfig;
use aws_config::web_identity_token::{StaticConfiguration, WebIdentityTokenCredentialsProvider};
use aws_config::{BehaviorVersion, Region};
use aws_credential_types::Credentials;
use aws_credential_types::provider::ProvideCredentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_smithy_http_client::proxy::ProxyConfig;
use object_store::aws::{AmazonS3Builder, AwsCredential};
use object_store::client::HttpError;

use super::one_line;
use crate::object::backend::cloud::is_url;
use crate::object::backend::credentials::{Failure, Fetch, Fetched};
use crate::object::fault::innermost;
use crate::object::http::{CONNECT_TIMEOUT, Http};
use crate::object::trust::untrusted;

/// The time for one request to STS or SSO, which the SDK then retries.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// `object_store` hides the expiry, but returns only credentials that last five more minutes.
const V1_LIFETIME: Duration = Duration::from_secs(240);

/// Something that provides credentials.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Source {
    Profile {
        name: String,
        /// For a profile that assumes its role with the instance's credentials.
        instance: Instance,
    },
    WebIdentity {
        token_file: String,
        role: String,
        session: String,
    },
    Container,
    Instance(Instance),
}

/// How to reach the instance metadata service.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Instance {
    pub(super) endpoint: Option<String>,
    pub(super) allows_v1: bool,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Profile { name, .. } => write!(f, "the AWS profile `{name}`"),
            Self::WebIdentity { .. } => f.write_str("the role of AWS_WEB_IDENTITY_TOKEN_FILE"),
            Self::Container => f.write_str("the container's role"),
            Self::Instance(_) => f.write_str("the instance's role (metadata service)"),
        }
    }
}

/// Sources in their order. After one has provided credentials no other is asked, so that an outage
/// does not change the identity of a running process.
#[derive(Debug)]
pub(super) struct Chain {
    sources: Vec<Source>,
    chosen: OnceLock<Source>,
    region: Region,
    http: Http,
}

impl Chain {
    pub(super) fn new(sources: Vec<Source>, region: &str, http: &Http) -> Self {
        Self {
            sources,
            chosen: OnceLock::new(),
            region: Region::new(region.to_owned()),
            http: http.clone(),
        }
    }

    fn config(&self, proxy: ProxyConfig) -> ProviderConfig {
        let timeouts = TimeoutConfig::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .operation_attempt_timeout(ATTEMPT_TIMEOUT);
        ProviderConfig::without_region()
            .with_region(Some(self.region.clone()))
            .with_behavior_version(Some(BehaviorVersion::latest()))
            .with_timeout_config(timeouts.build())
            .with_http_client(self.http.connector.trust.for_aws_sdk(proxy))
    }

    /// A proxy cannot reach this machine's agent, and must not see its token.
    fn container(&self) -> EcsCredentialsProvider {
        let config = self.config(ProxyConfig::disabled());
        EcsCredentialsProvider::builder().configure(&config).build()
    }

    fn instance(&self, instance: &Instance) -> Result<ImdsCredentialsProvider, CredentialsError> {
        let config = self.config(ProxyConfig::disabled());
        let mut client = aws_config::imds::Client::builder().configure(&config);
        if let Some(endpoint) = &instance.endpoint {
            client = client.endpoint(endpoint).map_err(|error| {
                CredentialsError::invalid_configuration(format!("`{endpoint}`: {error}"))
            })?;
        }
        let provider = ImdsCredentialsProvider::builder().configure(&config);
        Ok(provider.imds_client(client.build()).build())
    }

    /// `aws-config` supports only IMDSv2.
    async fn ask_with_v1_fallback(&self, instance: &Instance) -> object_store::Result<Credentials> {
        let Http {
            client, mut retry, ..
        } = self.http.clone();
        // `aws-config` also makes several attempts, because the service throttles.
        retry.max_retries = 3;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name("unused")
            .with_imdsv1_fallback()
            .with_client_options(client)
            .with_http_connector(self.http.without_proxy()?)
            .with_retry(retry);
        if let Some(endpoint) = &instance.endpoint {
            builder = builder.with_metadata_endpoint(endpoint);
        }
        let found = builder.build()?.credentials().get_credential().await?;
        Ok(Credentials::new(
            &found.key_id,
            &found.secret_key,
            found.token.clone(),
            Some(SystemTime::now() + V1_LIFETIME),
            "IMDS",
        ))
    }

    /// Each call builds a new provider, because a provider reads the profile files only once and
    /// other programs rewrite them.
    async fn ask(&self, source: &Source) -> Result<Credentials, CredentialsError> {
        match source {
            Source::Profile { name, instance } => {
                let provider = ProfileFileCredentialsProvider::builder()
                    .configure(&self.config(ProxyConfig::from_env()))
                    .profile_name(name)
                    .with_custom_provider("EcsContainer", self.container())
                    .with_custom_provider("Ec2InstanceMetadata", self.instance(instance)?)
                    .build();
                provider.provide_credentials().await
            }
            Source::WebIdentity {
                token_file,
                role,
                session,
            } => {
                let provider = WebIdentityTokenCredentialsProvider::builder()
                    .configure(&self.config(ProxyConfig::from_env()))
                    .static_configuration(StaticConfiguration {
                        web_identity_token_file: token_file.into(),
                        role_arn: role.clone(),
                        session_name: session.clone(),
                    })
                    .build();
                provider.provide_credentials().await
            }
            Source::Container => self.container().provide_credentials().await,
            Source::Instance(Instance {
                endpoint: Some(url),
                ..
            }) if !is_url(url) => {
                let why = format!("`{url}` is not an HTTP URL");
                Err(CredentialsError::invalid_configuration(why))
            }
            Source::Instance(instance) if instance.allows_v1 => {
                let found = self.ask_with_v1_fallback(instance).await;
                found.map_err(|error| match has_no_role(&error) {
                    true => CredentialsError::not_loaded(error),
                    false => CredentialsError::provider_error(error),
                })
            }
            Source::Instance(instance) => self.instance(instance)?.provide_credentials().await,
        }
    }
}

#[async_trait]
impl Fetch for Chain {
    type Credential = AwsCredential;

    async fn fetch(&self) -> Result<Fetched<AwsCredential>, Failure> {
        let sources = self.chosen.get().map(std::slice::from_ref);
        let mut failures = Vec::new();
        for source in sources.unwrap_or(&self.sources) {
            let error = match self.ask(source).await {
                Ok(credentials) => {
                    self.chosen.get_or_init(|| {
                        tracing::info!("the bucket credentials come from {source}");
                        source.clone()
                    });
                    return Ok(Fetched {
                        credential: Arc::new(AwsCredential {
                            key_id: credentials.access_key_id().to_owned(),
                            secret_key: credentials.secret_access_key().to_owned(),
                            token: credentials.session_token().map(str::to_owned),
                        }),
                        expiry: credentials.expiry(),
                    });
                }
                Err(error) => error,
            };
            let why = untrusted(&error).unwrap_or_else(|| cause(&error));
            let advice = match source {
                Source::Profile { name, .. } if is_about_sso(&error) => {
                    format!("; run `aws sso login --profile {name}`")
                }
                _ => String::new(),
            };
            failures.push(format!("{source} provided no credentials ({why}){advice}"));
            if !matches!(error, CredentialsError::CredentialsNotLoaded(_)) {
                break;
            }
        }
        // The providers have already retried what was transient.
        Err(Failure::permanent(failures.join(", and ")))
    }
}

/// Whether the metadata service is unreachable or knows no role. Only then may another identity be
/// used, as with IMDSv2.
fn has_no_role(error: &object_store::Error) -> bool {
    let first: &dyn std::error::Error = error;
    let mut causes = std::iter::successors(Some(first), |error| error.source());
    causes.any(|cause| cause.is::<HttpError>()) || innermost(error).contains("responded with 404")
}

fn causes(error: &CredentialsError) -> impl Iterator<Item = String> {
    let first: &dyn std::error::Error = error;
    std::iter::successors(Some(first), |error| error.source()).map(ToString::to_string)
}

/// The innermost cause in one line, without the debug form of the SDK's structures.
fn cause(error: &CredentialsError) -> String {
    let text = one_line(error);
    let field = |name: &str| Some(text.split_once(name)?.1.split_once('"')?.0);
    match (field("code: \""), field("message: \"")) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        (Some(one), None) | (None, Some(one)) => one.to_owned(),
        (None, None) => text,
    }
}

fn is_about_sso(error: &CredentialsError) -> bool {
    let signs = ["SSO token", "sso/cache", "UnauthorizedException"];
    causes(error).any(|text| signs.iter().any(|sign| text.contains(sign)))
}
