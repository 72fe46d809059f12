//! Azure Blob Storage: which container an address means, and where its credentials come from.

mod container;

use std::sync::Arc;

use heliofs_proto::v1::StorageConfig;
use object_store::azure::{
    AzureAccessKey, AzureConfigKey as Key, AzureCredential, MicrosoftAzureBuilder,
};
use object_store::client::HttpConnector;

use self::container::Scoped;
pub(in crate::object) use self::container::{Container, completing};
use super::cloud::{self, Address, Machine, ThisMachine, first_segment, without_query};
use super::credentials::{Identities, Refreshing, Tokens, renewing};
use super::writing;
use crate::object::http;
use crate::object::requests::on_bucket;
use crate::{StoreError, StoreOptions};

/// The hosts of the public cloud, the government cloud, the Chinese cloud and DNS zone endpoints.
const DOMAINS: [&str; 4] = [
    ".blob.core.windows.net",
    ".blob.core.usgovcloudapi.net",
    ".blob.core.chinacloudapi.cn",
    ".blob.storage.azure.net",
];

/// The firmware of every Azure virtual machine reports this asset tag.
const ASSET_TAG: &str = "7783-7084-3265-9085-8269-3286-77";

static IDENTITIES: Identities<Vec<(Key, String)>, AzureCredential> = Identities::lazy();

/// Where a container is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::object) struct Place {
    /// The account's URL, without a slash at its end.
    pub(in crate::object) endpoint: String,
    account: String,
    pub(in crate::object) container: String,
    pub(in crate::object) prefix: String,
}

/// The account's name, if `host` is one of Azure's.
pub(super) fn account_in(host: &str) -> Option<&str> {
    let labels = DOMAINS.iter().find_map(|it| host.strip_suffix(it))?;
    labels.split('.').next()
}

impl Place {
    /// The address always names the account. Taking it from the access key would send a token to
    /// another tenant's host whenever that key is wrong.
    fn parse(text: &str) -> Result<Self, &'static str> {
        let address = Address::parse(text)?;
        let (endpoint, account, (container, prefix)) = if address.scheme == "az" {
            let names = address.authority.split_once('@');
            let (container, account) = names.ok_or("it does not name the storage account")?;
            let endpoint = format!("https://{account}{}", DOMAINS[0]);
            (endpoint, account, (container, address.path))
        } else if let Some(account) = account_in(address.authority) {
            let endpoint = address.endpoint("az")?;
            (endpoint, account, first_segment(address.path))
        } else {
            let (account, path) = first_segment(address.path);
            let endpoint = format!("{}/{account}", address.endpoint("az")?);
            (endpoint, account, first_segment(path))
        };
        let is_name = |name: &str| {
            let is_plain = |it: u8| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-');
            (3..=63).contains(&name.len()) && name.bytes().all(is_plain)
        };
        if !is_name(account) || !is_name(container) {
            return Err(
                "the account and the container need 3 to 63 lower-case letters, digits and dashes",
            );
        }
        Ok(Self {
            endpoint,
            account: account.to_owned(),
            container: container.to_owned(),
            prefix: prefix.to_owned(),
        })
    }
}

/// The name of a source of credentials, and the settings that select it.
type Source = (&'static str, Vec<(Key, String)>);

const MANAGED_IDENTITY: &str = "the managed identity (metadata service)";

/// Whether a secret key for Azure is a SAS token, which has several parameters. An account key is
/// Base64, which has no `&`.
pub fn is_sas_token(secret: &str) -> bool {
    secret.contains('&') && secret.contains("sig=")
}

fn from_secret(name: &'static str, secret: String) -> Result<Source, &'static str> {
    if is_sas_token(&secret) {
        return Ok((name, vec![(Key::SasKey, secret)]));
    }
    // The decoder's error would quote a part of the secret.
    match !secret.is_empty() && AzureAccessKey::try_new(&secret).is_ok() {
        true => Ok((name, vec![(Key::AccessKey, secret)])),
        false => Err("the secret key is neither a storage account key nor a SAS token"),
    }
}

/// Sends nothing. `object_store` asks the metadata service whenever it has no other credentials,
/// but that address may be anybody's on a machine outside Azure.
fn find_credentials(config: &StorageConfig, machine: &dyn Machine) -> Result<Source, &'static str> {
    if !config.access_key.is_empty() || !config.secret_key.is_empty() {
        return from_secret("the secret key", config.secret_key.clone());
    }
    for name in [
        "AZURE_STORAGE_ACCOUNT_KEY",
        "AZURE_STORAGE_KEY",
        "AZURE_STORAGE_SAS_TOKEN",
    ] {
        if let Some(secret) = machine.variable(name) {
            return from_secret(name, secret);
        }
    }
    let variables = [
        (Key::ClientId, "AZURE_CLIENT_ID"),
        (Key::AuthorityId, "AZURE_TENANT_ID"),
        (Key::AuthorityHost, "AZURE_AUTHORITY_HOST"),
        (Key::FederatedTokenFile, "AZURE_FEDERATED_TOKEN_FILE"),
        (Key::ClientSecret, "AZURE_CLIENT_SECRET"),
        (Key::MsiEndpoint, "IDENTITY_ENDPOINT"),
    ];
    let mut settings: Vec<_> = variables
        .into_iter()
        .filter_map(|(key, name)| Some((key, machine.variable(name)?)))
        .collect();
    let has = |wanted| settings.iter().any(|(key, _)| *key == wanted);
    let tag = machine.file("/sys/class/dmi/id/chassis_asset_tag");
    let (name, kind) = if has(Key::FederatedTokenFile) {
        ("the workload identity", "workload_identity")
    } else if has(Key::ClientSecret) {
        ("the service principal", "client_secret")
    } else if has(Key::MsiEndpoint) || tag.is_some_and(|tag| tag.trim() == ASSET_TAG) {
        (MANAGED_IDENTITY, "managed_identity")
    } else {
        return Err(
            "no secret key was given, and neither the AZURE_* variables nor a managed identity \
             provide credentials; specify the account's name as the access key, and its key or a \
             SAS token as the secret key",
        );
    };
    // With an explicit type, incomplete settings fail instead of reaching the metadata service.
    settings.push((Key::CredentialType, kind.to_owned()));
    Ok((name, settings))
}

/// A client of the container. Nothing is sent yet.
pub(in crate::object) fn open(
    config: &StorageConfig,
    options: &StoreOptions,
) -> Result<(Container, Place), StoreError> {
    let shown = without_query(&config.bucket);
    let place = Place::parse(&config.bucket).map_err(|why| {
        StoreError::Invalid(format!(
            "`{shown}` is not an Azure container: {why}; write \
             https://ACCOUNT.blob.core.windows.net/CONTAINER, az://CONTAINER@ACCOUNT or \
             az+http://HOST:PORT/ACCOUNT/CONTAINER"
        ))
    })?;
    let (source, settings) =
        find_credentials(config, &ThisMachine).map_err(|why| StoreError::Denied {
            operation: "open",
            key: shown.to_owned(),
            detail: why.to_owned(),
        })?;
    let invalid = |error| StoreError::Invalid(format!("container `{shown}`: {error}"));
    let http = http::settings(shown, place.endpoint.starts_with("https:"), options)?;
    let client = http.connector.connect(&http.client).map_err(invalid)?;
    let for_tokens = match source {
        MANAGED_IDENTITY => http.without_proxy().map_err(invalid)?,
        _ => http::Shared(client.clone()),
    };
    let builder = MicrosoftAzureBuilder::new()
        .with_account(&place.account)
        .with_container_name(&place.container)
        .with_endpoint(place.endpoint.clone())
        .with_client_options(http.client)
        .with_retry(http.retry);
    let is_identity = settings.iter().any(|(key, _)| *key == Key::CredentialType);
    let mut asking = builder.clone();
    for (key, value) in settings.clone() {
        if matches!(key, Key::MsiEndpoint | Key::AuthorityHost) && !cloud::is_url(&value) {
            return Err(StoreError::Invalid(format!(
                "`{value}` is not an HTTP URL; check IDENTITY_ENDPOINT and AZURE_AUTHORITY_HOST"
            )));
        }
        asking = asking.with_config(key, value);
    }
    let tokens = Tokens::new(source, for_tokens, move |connector| {
        let store = asking.clone().with_http_connector(connector).build();
        Ok(store.map_err(|it| it.to_string())?.credentials().clone())
    });
    let tokens =
        tokens.map_err(|why| StoreError::Invalid(format!("container `{shown}`: {why}")))?;
    let credentials = Arc::new(Refreshing::new(tokens));
    let (client, credentials) = if is_identity {
        let shared = Arc::clone(IDENTITIES.lock().entry(settings).or_insert(credentials));
        (renewing(client, &shared), shared)
    } else {
        (client, credentials)
    };
    let scoped = Scoped {
        client,
        credentials: credentials.clone(),
        account: place.account.clone(),
        scope: writing::kms_key_header(config)?,
    };
    let store = builder
        .with_credentials(credentials)
        .with_http_connector(scoped.clone())
        .build()
        .map_err(invalid)?;
    let url = format!("{}/{}", place.endpoint, place.container);
    Ok((Container::new(store, Arc::new(scoped), url), place))
}

/// Creates the container unless it exists. Credentials that may not create one are no error, since
/// the first request for an object tells more.
pub(super) async fn create_bucket(
    config: &StorageConfig,
    options: &StoreOptions,
) -> Result<(), StoreError> {
    let (container, _) = open(config, options)?;
    let create = || container.create();
    if on_bucket("create container", &config.bucket, options, create).await? {
        tracing::info!(bucket = config.bucket, "created the container");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_an_address_names_the_account() {
        let public = "https://acme.blob.core.windows.net";
        for (address, endpoint, prefix) in [
            ("https://acme.blob.core.windows.net/data", public, ""),
            ("az://data@acme/a/b/", public, "a/b"),
            (
                "https://acme.z5.blob.storage.azure.net/data/a",
                "https://acme.z5.blob.storage.azure.net",
                "a",
            ),
            ("az+http://[::1]:1/acme/data", "http://[::1]:1/acme", ""),
            ("http://127.0.0.1/acme/data/a", "http://127.0.0.1/acme", "a"),
        ] {
            let expected = Place {
                endpoint: endpoint.to_owned(),
                account: "acme".to_owned(),
                container: "data".to_owned(),
                prefix: prefix.to_owned(),
            };
            assert_eq!(Place::parse(address), Ok(expected), "{address}");
        }
        for wrong in [
            "",
            "data",
            "az://data",
            "az://data@evil.example",
            "gs://data/more",
            "https://acme.blob.core.windows.net",
            "http://127.0.0.1:x/acme/data",
            "http://user:password@host/acme/data",
        ] {
            assert!(Place::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn errors_and_debug_output_show_no_secret() {
        let shown = |bucket: &str, secret_key: &str| {
            let config = StorageConfig {
                bucket: format!("http://127.0.0.1:1/acme/{bucket}"),
                access_key: "acme".to_owned(),
                secret_key: secret_key.to_owned(),
                ..StorageConfig::default()
            };
            format!("{:?}", open(&config, &StoreOptions::default()))
        };
        for (text, begins) in [
            (shown("data?sv=1&sig=hidden", "a2V5"), "Err(Invalid"),
            (shown("data", "hidden!"), "Err(Denied"),
            (shown("data", "sv=1&sig=hidden"), "Ok("),
        ] {
            assert!(
                text.starts_with(begins) && !text.contains("hidden"),
                "{text}"
            );
        }
    }

    #[test]
    fn the_metadata_service_is_chosen_only_on_azure_or_by_name() {
        let kind = |machine: &[(&str, &str)]| {
            let (_, mut settings) = find_credentials(&StorageConfig::default(), &machine).ok()?;
            settings.pop().map(|(_, value)| value)
        };
        let tag = "/sys/class/dmi/id/chassis_asset_tag";
        assert_eq!(kind(&[]), None);
        assert_eq!(kind(&[("AZURE_CLIENT_ID", "id"), (tag, "other")]), None);
        for (machine, expected) in [
            ((tag, ASSET_TAG), "managed_identity"),
            (("IDENTITY_ENDPOINT", "url"), "managed_identity"),
            (("AZURE_CLIENT_SECRET", "secret"), "client_secret"),
            (("AZURE_FEDERATED_TOKEN_FILE", "file"), "workload_identity"),
            (("AZURE_STORAGE_KEY", "a2V5"), "a2V5"),
        ] {
            assert_eq!(kind(&[machine]).as_deref(), Some(expected));
        }
    }

    #[test]
    fn a_secret_key_without_an_access_key_is_preferred_to_the_managed_identity() {
        let config = StorageConfig {
            secret_key: "a2V5".to_owned(),
            ..StorageConfig::default()
        };
        let machine: &[(&str, &str)] = &[("IDENTITY_ENDPOINT", "url")];
        let (_, settings) = find_credentials(&config, &machine).unwrap();
        assert_eq!(settings, [(Key::AccessKey, config.secret_key)]);
    }
}
