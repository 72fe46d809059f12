//! [`Cache`]: a copy of all objects of one kind, which a watch keeps current.

use std::collections::HashMap;
use std::error::Error;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::{Api, Resource, ResourceExt};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

/// The pause before the objects are listed again after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The pause before a kind that the API server does not have is asked for again.
const UNDEFINED_PAUSE: Duration = Duration::from_secs(60);
/// The API server ends a watch after this many seconds.
const WATCH_SECONDS: u32 = 240;
/// A request that takes longer has lost its connection without notice.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
const OBJECTS_PER_PAGE: u32 = 500;

/// The client's own messages omit the cause of a failed connection, and dump the API server's.
pub(super) fn explain(error: &kube::Error) -> String {
    if let kube::Error::Api(status) = error {
        return status.message.clone();
    }
    let causes = std::iter::successors(Some(error as &dyn Error), |it| (*it).source());
    causes.last().map_or_else(String::new, ToString::to_string)
}

/// Objects by their UIDs.
type Objects<K> = HashMap<String, Arc<K>>;

pub(super) struct Cache<K> {
    api: Api<K>,
    /// An error says why there is no current copy.
    objects: Mutex<Result<Objects<K>, String>>,
}

impl<K: Resource + Clone + Debug + DeserializeOwned + Send + Sync + 'static> Cache<K> {
    pub(super) fn new(api: Api<K>) -> Self {
        let objects = Mutex::new(Err("waiting for the API server".to_owned()));
        Self { api, objects }
    }

    pub(super) fn all(&self) -> Result<Vec<Arc<K>>, String> {
        match &*self.objects.lock() {
            Ok(objects) => Ok(objects.values().cloned().collect()),
            Err(why) => Err(why.clone()),
        }
    }

    /// Never returns. After any error, it lists the objects again.
    pub(super) async fn follow(&self) {
        let mut version = None;
        loop {
            let step = async {
                match version.take() {
                    None => self.list().await,
                    Some(version) => self.watch(version).await,
                }
            };
            let why = match tokio::time::timeout(REQUEST_TIMEOUT, step).await {
                Ok(Ok(reached)) => {
                    version = reached;
                    continue;
                }
                // The snapshot kinds exist only once somebody installs their definitions.
                Ok(Err(kube::Error::Api(status))) if status.code == 404 => {
                    *self.objects.lock() = Ok(Objects::new());
                    tokio::time::sleep(UNDEFINED_PAUSE).await;
                    continue;
                }
                Ok(Err(error)) => explain(&error),
                Err(_) => "the request timed out".to_owned(),
            };
            let why = format!("cannot watch {}: {why}", self.api.resource_url());
            tracing::warn!("{why}");
            *self.objects.lock() = Err(why);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the version to watch from.
    async fn list(&self) -> kube::Result<Option<String>> {
        let (mut objects, mut params) = (
            Objects::new(),
            ListParams::default().limit(OBJECTS_PER_PAGE),
        );
        loop {
            let page = self.api.list(&params).await?;
            objects.extend(
                page.items
                    .into_iter()
                    .map(|it| (it.uid().unwrap_or_default(), Arc::new(it))),
            );
            params.continue_token = page.metadata.continue_.filter(|it| !it.is_empty());
            if params.continue_token.is_none() {
                *self.objects.lock() = Ok(objects);
                return Ok(page.metadata.resource_version);
            }
        }
    }

    /// Returns the version to continue from, or `None` if the API server no longer has it.
    async fn watch(&self, mut version: String) -> kube::Result<Option<String>> {
        let params = WatchParams::default().timeout(WATCH_SECONDS);
        let mut events = self.api.watch(&params, &version).await?.boxed();
        while let Some(event) = events.try_next().await? {
            let (object, exists) = match event {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => (object, true),
                WatchEvent::Deleted(object) => (object, false),
                WatchEvent::Bookmark(bookmark) => {
                    version = bookmark.metadata.resource_version;
                    continue;
                }
                WatchEvent::Error(status) if status.code == 410 => return Ok(None),
                WatchEvent::Error(status) => return Err(kube::Error::Api(status)),
            };
            version = object.resource_version().unwrap_or_default();
            if let Ok(objects) = &mut *self.objects.lock() {
                let uid = object.uid().unwrap_or_default();
                match exists {
                    true => objects.insert(uid, Arc::new(object)),
                    false => objects.remove(&uid),
                };
            }
        }
        Ok(Some(version))
    }
}
