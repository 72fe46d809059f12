//! Google Cloud Storage: which bucket an address means, its credentials and its client.

use std::sync::Arc;

use async_trait::async_trait;
use heliofs_proto::v1::StorageConfig;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService,
};
use object_store::gcp::{GcpCredential, GoogleCloudStorage, GoogleCloudStorageBuilder};
use object_store::{ClientOptions, Error};
use reqwest::Method;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use serde_json::{Value, json};

use super::cloud::{self, Address, Machine, Response, ThisMachine};
use super::credentials::{Identities, Refreshing, Tokens, renewing};
use super::writing;
use crate::object::http;
use crate::object::requests::on_bucket;
use crate::{StoreError, StoreOptions};

const ENDPOINT: &str = "https://storage.googleapis.com";

static IDENTITIES: Identities<Source, GcpCredential> = Identities::lazy();

/// Where a bucket is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::object) struct Place {
    pub(in crate::object) endpoint: String,
    pub(in crate::object) bucket: String,
    pub(in crate::object) prefix: String,
}

impl Place {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let address = Address::parse(text)?;
        let (endpoint, (bucket, prefix)) = match address.scheme {
            "" | "gs" => (ENDPOINT.to_owned(), (address.authority, address.path)),
            _ => (address.endpoint("gs")?, cloud::first_segment(address.path)),
        };
        let is_plain = |it: u8| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.');
        if bucket.len() < 3 || !bucket.bytes().all(is_plain) {
            return Err("a bucket's name needs at least 3 lower-case letters, digits, -, _ or .");
        }
        Ok(Self {
            endpoint,
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
        })
    }
}

/// Where credentials come from.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Source {
    /// The JSON key of a service account.
    Key(String),
    /// The path of Application Default Credentials.
    File(String),
    MetadataService,
}

impl Source {
    /// The errors of the JSON parser quote what it read, so they are replaced.
    fn build(&self, builder: GoogleCloudStorageBuilder) -> Result<GoogleCloudStorage, String> {
        match self {
            Self::Key(key) => builder.with_service_account_key(key).build().map_err(|_| {
                "the secret key is not the JSON key of a service account; HMAC keys work with \
                 --storage s3 --bucket https://storage.googleapis.com/BUCKET"
                    .to_owned()
            }),
            Self::File(path) => {
                let built = builder.with_application_credentials(path).build();
                built.map_err(|_| {
                    format!(
                        "`{path}` is unreadable, or holds neither a service account key nor a \
                         user's credentials"
                    )
                })
            }
            Self::MetadataService => builder.build().map_err(|error| error.to_string()),
        }
    }
}

/// Sends nothing. `object_store` asks the metadata service whenever it has no other credentials,
/// but that address may be anybody's on a machine outside Google's cloud.
fn find_credentials(config: &StorageConfig, machine: &dyn Machine) -> Option<Source> {
    if !config.access_key.is_empty() || !config.secret_key.is_empty() {
        return Some(Source::Key(config.secret_key.clone()));
    }
    let of_gcloud = || {
        let home = machine.variable("HOME")?;
        let path = format!("{home}/.config/gcloud/application_default_credentials.json");
        machine.file(&path).map(|_| path)
    };
    let named = machine.variable("GOOGLE_APPLICATION_CREDENTIALS");
    if let Some(path) = named.or_else(of_gcloud) {
        return Some(Source::File(path));
    }
    // With only one of the two, `object_store` would also try the default of the other.
    let is_named = ["GCE_METADATA_HOST", "GCE_METADATA_IP"]
        .iter()
        .all(|name| machine.variable(name).is_some());
    let product = machine.file("/sys/class/dmi/id/product_name");
    let is_instance = product.is_some_and(|name| name.trim() == "Google Compute Engine");
    let disabled = machine.variable("NO_GCE_CHECK");
    let is_disabled = disabled.is_some_and(|value| value.eq_ignore_ascii_case("true"));
    (!is_disabled && (is_named || is_instance)).then_some(Source::MetadataService)
}

/// A text member of a JSON key.
fn member(key: &str, name: &str) -> Option<String> {
    let key: Value = serde_json::from_str(key).ok()?;
    Some(key.get(name)?.as_str()?.to_owned())
}

/// The address of the service account, if `secret` is the JSON key of one.
pub fn service_account(secret: &str) -> Option<String> {
    member(secret, "private_key").and(member(secret, "client_email"))
}

/// An HTTP client that names the KMS key in every request that begins an object.
#[derive(Clone, Debug)]
struct Encrypting {
    client: HttpClient,
    kms_key: Option<HeaderValue>,
}

impl HttpConnector for Encrypting {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Encrypting {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_upload = [Method::PUT, Method::POST].contains(request.method());
        let is_continued = request
            .uri()
            .query()
            .is_some_and(|it| it.contains("uploadId="));
        if let Some(key) = self.kms_key.clone().filter(|_| is_upload && !is_continued) {
            let headers = request.headers_mut();
            headers.insert("x-goog-encryption-kms-key-name", key);
        }
        self.client.execute(request).await
    }
}

/// An opened bucket.
pub(in crate::object) struct Opened {
    pub(in crate::object) store: GoogleCloudStorage,
    pub(in crate::object) place: Place,
    client: HttpClient,
    /// The project in which a missing bucket is created.
    project: Option<String>,
}

/// A client of the bucket. Nothing is sent yet.
pub(in crate::object) fn open(
    config: &StorageConfig,
    options: &StoreOptions,
) -> Result<Opened, StoreError> {
    let shown = cloud::without_query(&config.bucket);
    let place = Place::parse(&config.bucket).map_err(|why| {
        StoreError::Invalid(format!(
            "`{shown}` is not a GCS bucket: {why}; write gs://BUCKET or gs+http://HOST:PORT/BUCKET"
        ))
    })?;
    let denied = |detail: &str| StoreError::Denied {
        operation: "open",
        key: shown.to_owned(),
        detail: detail.to_owned(),
    };
    let source = find_credentials(config, &ThisMachine).ok_or_else(|| {
        denied(
            "no secret key was given, and neither GOOGLE_APPLICATION_CREDENTIALS nor a service \
             account of this machine provides credentials; specify the JSON key of a service \
             account as the secret key",
        )
    })?;
    let invalid = |error| StoreError::Invalid(format!("bucket `{shown}`: {error}"));
    let http = http::settings(shown, place.endpoint.starts_with("https:"), options)?;
    let client = http.connector.connect(&http.client).map_err(invalid)?;
    let for_tokens = match source {
        Source::MetadataService => http.without_proxy().map_err(invalid)?,
        Source::Key(_) | Source::File(_) => http::Shared(client.clone()),
    };
    let builder = GoogleCloudStorageBuilder::new()
        .with_base_url(&place.endpoint)
        .with_bucket_name(&place.bucket)
        .with_client_options(http.client)
        // Batches need the JSON API, which a proxy or an endpoint may not offer.
        .with_disable_bulk_delete(true)
        .with_retry(http.retry);
    let (name, key) = match &source {
        Source::Key(key) => ("the service account key", Some(key.clone())),
        Source::File(path) => ("Application Default Credentials", ThisMachine.file(path)),
        Source::MetadataService => ("the instance's service account (metadata service)", None),
    };
    let (identity, asking) = (source.clone(), builder.clone());
    let tokens = Tokens::new(name, for_tokens, move |connector| {
        let store = source.build(asking.clone().with_http_connector(connector))?;
        Ok(store.credentials().clone())
    });
    let mut credentials = Arc::new(Refreshing::new(tokens.map_err(|why| denied(&why))?));
    if !matches!(identity, Source::Key(_)) {
        credentials = Arc::clone(IDENTITIES.lock().entry(identity).or_insert(credentials));
    }
    let client = renewing(client, &credentials);
    let encrypting = Encrypting {
        client: client.clone(),
        kms_key: writing::kms_key_header(config)?,
    };
    let store = builder
        .with_credentials(credentials)
        .with_http_connector(encrypting)
        .build()
        .map_err(invalid)?;
    let project = ThisMachine.variable("GOOGLE_CLOUD_PROJECT");
    Ok(Opened {
        store,
        place,
        client,
        project: project.or_else(|| member(&key?, "project_id")),
    })
}

impl Opened {
    /// Sends a request to the JSON API, which manages buckets.
    async fn send(&self, method: Method, path: &str, body: String) -> Result<Response, Error> {
        let url = format!("{}/storage/v1/{path}", self.place.endpoint);
        let mut request = cloud::request(method, &url, body)?;
        let token = self.store.credentials().get_credential().await?;
        let bearer = HeaderValue::try_from(format!("Bearer {}", token.bearer));
        let mut bearer = bearer.map_err(cloud::generic)?;
        bearer.set_sensitive(true);
        let headers = request.headers_mut();
        headers.insert(AUTHORIZATION, bearer);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Response::to(&self.client, request).await
    }

    async fn is_missing(&self) -> Result<bool, Error> {
        let path = format!("b/{}", self.place.bucket);
        let response = self.send(Method::GET, &path, String::new()).await?;
        match response.status {
            404 => Ok(true),
            403 => Ok(false),
            _ => response.success().map(|()| false),
        }
    }

    async fn create(&self, project: &str, location: &str) -> Result<(), Error> {
        let mut bucket = json!({ "name": self.place.bucket });
        if !location.is_empty() {
            bucket["location"] = location.into();
        }
        let path = format!("b?project={project}");
        let response = self.send(Method::POST, &path, bucket.to_string()).await?;
        match response.status {
            // Somebody was faster. The marker decides whose prefix it is.
            409 => Ok(()),
            _ => response.success(),
        }
    }
}

/// Creates the bucket unless it exists. Credentials that may not look at the bucket are no error,
/// since the first request for an object tells more.
pub(super) async fn create_bucket(
    config: &StorageConfig,
    options: &StoreOptions,
) -> Result<(), StoreError> {
    let (opened, bucket) = (open(config, options)?, &config.bucket);
    if !on_bucket("check bucket", bucket, options, || opened.is_missing()).await? {
        return Ok(());
    }
    let project = opened.project.as_deref().ok_or_else(|| {
        StoreError::Invalid(format!(
            "the bucket `{bucket}` does not exist: create it, or name its project in \
             GOOGLE_CLOUD_PROJECT"
        ))
    })?;
    let create = || opened.create(project, &config.region);
    on_bucket("create bucket", bucket, options, create).await?;
    tracing::info!(bucket, "created the bucket");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_names_a_bucket_at_google_or_at_another_endpoint() {
        for (address, endpoint, prefix) in [
            ("data", ENDPOINT, ""),
            ("gs://data/a/b/", ENDPOINT, "a/b"),
            ("https://storage.googleapis.com/data", ENDPOINT, ""),
            ("gs+http://127.0.0.1:1/data/a", "http://127.0.0.1:1", "a"),
        ] {
            let expected = Place {
                endpoint: endpoint.to_owned(),
                bucket: "data".to_owned(),
                prefix: prefix.to_owned(),
            };
            assert_eq!(Place::parse(address), Ok(expected), "{address}");
        }
        for wrong in [
            "",
            "gs://",
            "gs://Data",
            "s3://data/x",
            "http://127.0.0.1:1",
        ] {
            assert!(Place::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_metadata_service_is_chosen_only_on_an_instance_or_by_name() {
        let source = |it: &[(&str, &str)]| find_credentials(&StorageConfig::default(), &it);
        let instance = ("/sys/class/dmi/id/product_name", "Google Compute Engine\n");
        let (host, ip) = (("GCE_METADATA_HOST", "a"), ("GCE_METADATA_IP", "b"));
        assert!(source(&[("HOME", "/home")]).is_none());
        assert!(source(&[host]).is_none() && source(&[ip]).is_none());
        assert!(source(&[instance, ("NO_GCE_CHECK", "true")]).is_none());
        assert!(source(&[host, ip]) == Some(Source::MetadataService));
        assert!(source(&[instance]) == Some(Source::MetadataService));
        let file = ("GOOGLE_APPLICATION_CREDENTIALS", "/key");
        assert!(source(&[instance, file]) == Some(Source::File("/key".to_owned())));
    }

    #[test]
    fn a_wrong_key_is_not_quoted() {
        let config = StorageConfig {
            bucket: "gs+http://127.0.0.1:1/data".to_owned(),
            access_key: "name".to_owned(),
            secret_key: "\"hidden\"".to_owned(),
            ..StorageConfig::default()
        };
        let error = open(&config, &StoreOptions::default()).err().unwrap();
        let text = error.to_string();
        assert!(text.contains("HMAC") && !text.contains("hidden"), "{text}");
    }

    #[test]
    fn a_secret_key_without_an_access_key_is_preferred_to_the_metadata_service() {
        let config = StorageConfig {
            secret_key: "{}".to_owned(),
            ..StorageConfig::default()
        };
        let machine: &[(&str, &str)] = &[("GCE_METADATA_HOST", "a"), ("GCE_METADATA_IP", "b")];
        assert!(find_credentials(&config, &machine) == Some(Source::Key("{}".to_owned())));
    }
}
