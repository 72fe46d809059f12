//! [`Container`]: `object_store`'s Azure client, with the requests that it lacks.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use object_store::azure::{
    AzureAuthorizer, AzureCredential, AzureCredentialProvider, MicrosoftAzure,
};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, ClientOptions, CopyOptions, GetOptions, GetRange, GetResult, ListResult,
    MultipartUpload, ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, Result,
};
use reqwest::header::{AUTHORIZATION, HeaderName, HeaderValue};
use reqwest::{Method, Url};

use crate::object::backend::cloud::{self, Response};

tokio::task_local! {
    /// The attributes of the blob whose list of blocks this task is sending.
    static ATTRIBUTES: Attributes;
}

/// Runs the request that completes an upload. Azure takes a blob's attributes only with that one,
/// where `object_store` does not let us give them.
pub(in crate::object) async fn completing<T>(
    attributes: &Attributes,
    request: impl Future<Output = T>,
) -> T {
    ATTRIBUTES.scope(attributes.clone(), request).await
}

fn header_of(attribute: &Attribute, value: &str) -> Result<(HeaderName, HeaderValue)> {
    let name = match attribute {
        Attribute::CacheControl => "x-ms-blob-cache-control".to_owned(),
        Attribute::ContentDisposition => "x-ms-blob-content-disposition".to_owned(),
        Attribute::ContentEncoding => "x-ms-blob-content-encoding".to_owned(),
        Attribute::ContentLanguage => "x-ms-blob-content-language".to_owned(),
        Attribute::ContentType => "x-ms-blob-content-type".to_owned(),
        Attribute::StorageClass => "x-ms-access-tier".to_owned(),
        Attribute::Metadata(name) => format!("x-ms-meta-{name}"),
        other => return Err(cloud::generic(format!("a blob cannot have {other:?}"))),
    };
    let name = name.parse().map_err(cloud::generic)?;
    Ok((name, value.parse().map_err(cloud::generic)?))
}

/// An HTTP client that adds the encryption scope to every upload, and the attributes to its end.
#[derive(Clone, Debug)]
pub(super) struct Scoped {
    pub(super) client: HttpClient,
    pub(super) credentials: AzureCredentialProvider,
    pub(super) account: String,
    pub(super) scope: Option<HeaderValue>,
}

impl Scoped {
    async fn add_headers(&self, request: &mut HttpRequest) -> Result<()> {
        let query = request.uri().query().unwrap_or_default();
        let is_end = query.split('&').any(|it| it == "comp=blocklist");
        let attributes = ATTRIBUTES.try_with(Attributes::clone).ok();
        let attributes = attributes.filter(|_| is_end).unwrap_or_default();
        if attributes.is_empty() && self.scope.is_none() {
            return Ok(());
        }
        let headers = request.headers_mut();
        for (attribute, value) in &attributes {
            headers.extend([header_of(attribute, value)?]);
        }
        if let Some(scope) = &self.scope {
            headers.insert("x-ms-encryption-scope", scope.clone());
        }
        // Only the signature of an account key covers the headers.
        let credential = self.credentials.get_credential().await?;
        if let AzureCredential::AccessKey(_) = *credential {
            request.headers_mut().remove(AUTHORIZATION);
            AzureAuthorizer::new(&credential, &self.account).try_authorize(request)?;
        }
        Ok(())
    }

    async fn send(&self, method: Method, url: &str) -> Result<Response> {
        let mut request = cloud::request(method, url, String::new())?;
        let credential = self.credentials.get_credential().await?;
        AzureAuthorizer::new(&credential, &self.account).try_authorize(&mut request)?;
        Response::to(&self.client, request).await
    }
}

impl HttpConnector for Scoped {
    fn connect(&self, _: &ClientOptions) -> Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Scoped {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.method() == Method::PUT {
            let added = self.add_headers(&mut request).await;
            added.map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
        }
        self.client.execute(request).await
    }
}

/// A container of block blobs.
#[derive(Clone, Debug)]
pub(in crate::object) struct Container {
    store: MicrosoftAzure,
    requests: Arc<Scoped>,
    url: String,
}

impl Container {
    pub(super) fn new(store: MicrosoftAzure, requests: Arc<Scoped>, url: String) -> Self {
        Self {
            store,
            requests,
            url,
        }
    }

    /// The client for multipart uploads and pages of listings.
    pub(in crate::object) fn client(&self) -> MicrosoftAzure {
        self.store.clone()
    }

    /// Whether this call created the container.
    pub(super) async fn create(&self) -> Result<bool> {
        let url = format!("{}?restype=container", self.url);
        let response = self.requests.send(Method::PUT, &url).await?;
        match response.status {
            403 => Ok(false),
            409 if response.body.contains("ContainerAlreadyExists") => Ok(false),
            _ => response.success().map(|()| true),
        }
    }

    /// `object_store` sends even one deletion as a batch. That hides the error code, so a missing
    /// container would look like a deleted blob, and a denial would be retried.
    async fn delete_blob(&self, path: &Path) -> Result<()> {
        let mut url = Url::parse(&self.url).map_err(cloud::generic)?;
        url.path_segments_mut()
            .expect("an HTTP URL has a path")
            .extend(path.parts());
        let response = self.requests.send(Method::DELETE, url.as_str()).await?;
        response.success()
    }
}

impl fmt::Display for Container {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

#[async_trait]
impl ObjectStore for Container {
    async fn put_opts(&self, path: &Path, data: PutPayload, how: PutOptions) -> Result<PutResult> {
        self.store.put_opts(path, data, how).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.store.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, mut options: GetOptions) -> Result<GetResult> {
        // Azure has no suffix ranges, so the length is read first. A HEAD would not tell a missing
        // blob from a missing container.
        if let Some(GetRange::Suffix(length)) = options.range {
            let first = GetOptions {
                range: Some(GetRange::Bounded(0..1)),
                ..GetOptions::default()
            };
            let first = self.store.get_opts(path, first).await?;
            let size = first.meta.size;
            // Reading the body keeps the connection usable.
            first.bytes().await?;
            options.range = Some(GetRange::Offset(size.saturating_sub(length)));
        }
        self.store.get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let container = self.clone();
        let deleted = paths.and_then(move |path| {
            let container = container.clone();
            async move { container.delete_blob(&path).await.map(|()| path) }
        });
        deleted.boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.store.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.store.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.store.copy_opts(from, to, options).await
    }
}
