//! [`Signed`]: an opened S3 bucket, which can also list keys that `object_store` rejects.

use heliofs_proto::v1::StorageConfig;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsAuthorizer};
use object_store::client::HttpClient;
use reqwest::{Method, Url};

use super::S3Place;
use crate::object::backend::cloud::{self, Response};
use crate::{StoreError, StoreOptions};

/// The client of a bucket, and further requests with the same connections and credentials.
#[derive(Clone, Debug)]
pub(in crate::object) struct Signed {
    pub(in crate::object) store: AmazonS3,
    pub(in crate::object) place: S3Place,
    pub(super) client: HttpClient,
}

impl Signed {
    /// Sends nothing. The builder makes more clients that share the connections and credentials.
    pub(in crate::object) fn open(
        config: &StorageConfig,
        options: &StoreOptions,
    ) -> Result<(Self, AmazonS3Builder), StoreError> {
        let place = S3Place::parse(&config.bucket, &config.region)?;
        let (builder, client) = super::builder(config, &place, options)?;
        let store = builder.clone().build();
        let store = store.map_err(|error| super::invalid(config, &error))?;
        Ok((
            Self {
                store,
                place,
                client,
            },
            builder,
        ))
    }

    /// The body of the response to one GET of the bucket.
    pub(in crate::object) async fn get(
        &self,
        query: &[(&str, &str)],
    ) -> object_store::Result<String> {
        let url = Url::parse_with_params(&self.place.url(), query).map_err(cloud::generic)?;
        let mut request = cloud::request(Method::GET, url.as_str(), String::new())?;
        let credential = self.store.credentials().get_credential().await?;
        AwsAuthorizer::new(&credential, "s3", &self.place.region)
            .try_authorize(&mut request, None)?;
        Response::to(&self.client, request).await?.into_body()
    }
}
