//! Finds AWS credentials for a bucket: in its settings, or else on this machine.
//!
//! `aws-config` implements each source. Its default chain is not used, because that asks the
//! instance metadata service on every machine, prefers the default profile to a role, and moves on
//! to another identity when a source is merely unreachable.

#[cfg(feature = "failing")]
pub(super) mod scripted;
mod source;

use std::collections::HashMap;
use std::sync::Arc;

use aws_config::profile::ProfileSet;
use aws_runtime::env_config::file::EnvConfigFiles;
use heliofs_proto::process::PerProcess;
use heliofs_proto::v1::StorageConfig;
use object_store::StaticCredentialProvider;
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use object_store::client::HttpClient;
use parking_lot::Mutex;

use self::source::{Chain, Instance, Source};
use super::backend::credentials::{Credential, MALFORMED, Refreshing, renewing};
use super::fault::innermost;
use super::http::Http;
use crate::StoreError;

/// A profile that has none of these settings provides no credentials.
const CREDENTIAL_SETTINGS: [&str; 6] = [
    "aws_access_key_id",
    "credential_process",
    "credential_source",
    "login_session",
    "role_arn",
    "sso_account_id",
];

/// The sources in their order, and the region whose STS endpoint they use.
type Identity = (Vec<Source>, String);

/// A process opens its buckets many times, and all of them share one set of credentials.
static PROVIDERS: PerProcess<Mutex<HashMap<Identity, Arc<Refreshing<Chain>>>>> = PerProcess::lazy();

/// Chooses the source of the credentials, and makes `client` renew them. It sends no request.
///
/// Errors: `Denied` if there is no source, or its settings are incomplete.
pub(super) fn find(
    config: &StorageConfig,
    region: &str,
    http: &Http,
    client: HttpClient,
) -> Result<(AwsCredentialProvider, HttpClient), StoreError> {
    let denied = |detail| StoreError::Denied {
        operation: "open",
        key: config.bucket.clone(),
        detail,
    };
    let fixed = |credential: AwsCredential| {
        if !credential.is_well_formed() {
            return Err(denied(MALFORMED.to_owned()));
        }
        let provider: AwsCredentialProvider = Arc::new(StaticCredentialProvider::new(credential));
        Ok((provider, client.clone()))
    };
    if !config.access_key.is_empty() {
        return fixed(AwsCredential {
            key_id: config.access_key.clone(),
            secret_key: config.secret_key.clone(),
            token: None,
        });
    }
    #[cfg(feature = "failing")]
    if let Some(source) = scripted::source() {
        let provider = Arc::new(Refreshing::new(source));
        return Ok((provider.clone(), renewing(client, &provider)));
    }
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(key_id) = variable("AWS_ACCESS_KEY_ID") {
        let half = || "AWS_ACCESS_KEY_ID is set, but AWS_SECRET_ACCESS_KEY is not".to_owned();
        return fixed(AwsCredential {
            key_id,
            secret_key: variable("AWS_SECRET_ACCESS_KEY").ok_or_else(|| denied(half()))?,
            token: variable("AWS_SESSION_TOKEN"),
        });
    }
    let sources = choose(&variable, &profile_has_credentials, is_ec2()).map_err(denied)?;
    let mut providers = PROVIDERS.lock();
    let provider = providers
        .entry((sources.clone(), region.to_owned()))
        .or_insert_with(|| Arc::new(Refreshing::new(Chain::new(sources, region, http))));
    Ok((provider.clone(), renewing(client, provider)))
}

/// The sources to ask, in order. `profile` tells whether a profile has credentials, or `None` if it
/// does not exist.
fn choose(
    variable: &dyn Fn(&str) -> Option<String>,
    profile: &dyn Fn(&str) -> Result<Option<bool>, String>,
    is_ec2: bool,
) -> Result<Vec<Source>, String> {
    let is_true = |name| variable(name).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let instance = Instance {
        endpoint: variable("AWS_METADATA_ENDPOINT")
            .or_else(|| variable("AWS_EC2_METADATA_SERVICE_ENDPOINT")),
        // These are the spellings that `object_store` accepts.
        allows_v1: variable("AWS_IMDSV1_FALLBACK").is_some_and(|value| {
            ["1", "true", "on", "yes", "y"].contains(&value.to_ascii_lowercase().as_str())
        }),
    };
    let source_of = |name: &str| Source::Profile {
        name: name.to_owned(),
        instance: instance.clone(),
    };
    let named = variable("AWS_PROFILE");
    if let Some(name) = &named {
        match profile(name)? {
            Some(true) => return Ok(vec![source_of(name)]),
            None if name != "default" => {
                return Err(format!(
                    "AWS_PROFILE names the profile `{name}`, which is in neither ~/.aws/config \
                     nor ~/.aws/credentials"
                ));
            }
            _ => {}
        }
    }
    if let Some(token_file) = variable("AWS_WEB_IDENTITY_TOKEN_FILE")
        && let Some(role) = variable("AWS_ROLE_ARN")
    {
        let session = variable("AWS_ROLE_SESSION_NAME");
        return Ok(vec![Source::WebIdentity {
            token_file,
            role,
            // Trust policies may match the name that earlier releases sent.
            session: session.unwrap_or_else(|| "WebIdentitySession".to_owned()),
        }]);
    }
    if variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI").is_some()
        || variable("AWS_CONTAINER_CREDENTIALS_FULL_URI").is_some()
    {
        return Ok(vec![Source::Container]);
    }
    let mut sources = Vec::new();
    // Outside EC2, anybody could respond at the address of the metadata service.
    if !is_true("AWS_EC2_METADATA_DISABLED") && (is_ec2 || instance.endpoint.is_some()) {
        sources.push(Source::Instance(instance.clone()));
    }
    // The default profile comes last, so that a file which was written for the AWS CLI does not
    // change the identity of a machine that has a role.
    if named.is_none() {
        match profile("default") {
            Ok(Some(true)) => sources.push(source_of("default")),
            Ok(_) => {}
            Err(why) if sources.is_empty() => return Err(why),
            Err(why) => tracing::warn!("{why}"),
        }
    }
    if sources.is_empty() {
        return Err(
            "no access key was given, and neither the AWS_* variables, an AWS profile nor a role \
             of this machine provide credentials; specify an access key"
                .to_owned(),
        );
    }
    Ok(sources)
}

fn profile_has_credentials(name: &str) -> Result<Option<bool>, String> {
    let (files, environment) = Default::default();
    let defaults = EnvConfigFiles::default();
    let load = aws_config::profile::load(&files, &environment, &defaults, None);
    // It only reads two local files, and needs no runtime for that.
    let profiles: ProfileSet = futures::executor::block_on(load)
        .map_err(|error| format!("cannot read the AWS profiles: {}", one_line(&error)))?;
    let profile = profiles.get_profile(name);
    Ok(profile.map(|it| CREDENTIAL_SETTINGS.iter().any(|key| it.get(key).is_some())))
}

fn one_line(error: &(dyn std::error::Error + 'static)) -> String {
    let words: Vec<_> = innermost(error)
        .split_whitespace()
        .map(str::to_owned)
        .collect();
    words.join(" ")
}

/// Whether the firmware or the hypervisor says that this machine is an EC2 instance.
fn is_ec2() -> bool {
    let says = |path: &str, what: &str| {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        text.to_ascii_lowercase().contains(what)
    };
    says("/sys/class/dmi/id/sys_vendor", "amazon ec2")
        || says("/sys/class/dmi/id/bios_version", "amazon")
        || says("/sys/hypervisor/uuid", "ec2")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The chosen sources on a machine with the profiles `default`, `team` and `bare`.
    fn chosen(variables: &[(&str, &str)], is_ec2: bool) -> Result<String, String> {
        let variable = |name: &str| {
            let found = variables.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        let profile = |name: &str| {
            Ok(["default", "team", "bare"]
                .contains(&name)
                .then_some(name != "bare"))
        };
        let sources = choose(&variable, &profile, is_ec2)?;
        let names: Vec<_> = sources.iter().map(Source::to_string).collect();
        Ok(names.join(", "))
    }

    #[test]
    fn a_named_profile_comes_before_the_roles_and_the_default_profile_after_them() {
        let all = [
            ("AWS_PROFILE", "team"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "token"),
            ("AWS_ROLE_ARN", "role"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "uri"),
        ];
        for (from, expected) in [
            (0, "the AWS profile `team`"),
            (1, "the role of AWS_WEB_IDENTITY_TOKEN_FILE"),
            (3, "the container's role"),
            (
                4,
                "the instance's role (metadata service), the AWS profile `default`",
            ),
        ] {
            assert_eq!(chosen(&all[from..], true).unwrap(), expected);
        }
    }

    #[test]
    fn the_metadata_service_is_asked_only_on_ec2_or_if_it_is_named_and_never_if_disabled() {
        let asks =
            |variables: &[_], is_ec2| chosen(variables, is_ec2).unwrap().contains("instance");
        let disabled = ("AWS_EC2_METADATA_DISABLED", "TRUE");
        assert!(!asks(&[], false) && !asks(&[disabled], true));
        for name in ["AWS_METADATA_ENDPOINT", "AWS_EC2_METADATA_SERVICE_ENDPOINT"] {
            assert!(asks(&[(name, "url")], false));
            assert!(!asks(&[(name, "url"), disabled], true));
        }
    }

    #[test]
    fn a_named_profile_is_never_replaced_by_the_default_profile() {
        let missing = chosen(&[("AWS_PROFILE", "tean")], true).unwrap_err();
        assert!(missing.contains("`tean`"), "{missing}");
        let bare = [("AWS_PROFILE", "bare")];
        assert!(chosen(&bare, false).unwrap_err().contains("no access key"));
        let role = chosen(&bare, true).unwrap();
        assert_eq!(role, "the instance's role (metadata service)");
    }
}
