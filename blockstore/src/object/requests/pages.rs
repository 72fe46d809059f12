//! Listings. Each page is a request with a deadline of its own, so a failure repeats only that page,
//! and an empty page counts as progress.

use std::collections::{BTreeSet, HashSet};
use std::hash::BuildHasher;

use futures::TryStreamExt;
use object_store::list::PaginatedListOptions;
use object_store::path::Path;
use object_store::{Error, ListResult, ObjectMeta, ObjectStore};
use serde::Deserialize;

use super::slashes::{Keys, Meaning};
use super::{Client, Pending, Requests, temporary};
use crate::StoreError;
use crate::object::backend::Remote;
use crate::object::fault::as_error;
use crate::object::flow::Flow;
use crate::object::foreign::{Gateway, Hierarchical};
use crate::object::s3::Signed;

/// What a listing asks for, and how far it has come.
#[derive(Debug, Default)]
pub(in crate::object) struct Cursor {
    pub(in crate::object) prefix: String,
    /// Asks the store to begin after this key. Some stores ignore that.
    pub(in crate::object) after: Option<String>,
    pub(in crate::object) keys_max: Option<usize>,
    /// Leaves out each empty object `dir/`, which would be listed as `dir`.
    pub(in crate::object) skips_directories: bool,
    is_delimited: bool,
    token: Option<String>,
    has_ended: bool,
    /// Hashes of the tokens so far. A token can be as long as a key.
    seen: HashSet<u64>,
}

impl Cursor {
    /// Lists the keys that begin with `prefix`.
    pub(in crate::object) fn new(prefix: &str, after: Option<String>) -> Self {
        Self {
            prefix: prefix.to_owned(),
            after,
            ..Self::default()
        }
    }

    /// Lists the keys below `directory`, which has no slash at its end and may be empty.
    pub(in crate::object) fn below(directory: &str) -> Self {
        match directory {
            "" => Self::default(),
            _ => Self::new(&format!("{directory}/"), None),
        }
    }

    /// Lists one level only, with its directories.
    pub(in crate::object) fn delimited(mut self) -> Self {
        self.is_delimited = true;
        self
    }

    pub(in crate::object) fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    pub(in crate::object) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Moves past a page that came with `token`. Only a page without one ends the listing.
    pub(in crate::object) fn advance(&mut self, token: Option<String>) {
        let hash = token.as_deref().map(|token| self.hash(token));
        self.seen.extend(hash);
        self.has_ended = token.is_none();
        self.token = token;
    }

    fn hash(&self, token: &str) -> u64 {
        self.seen.hasher().hash_one(token)
    }
}

/// A part of a listing.
#[derive(Debug, Default)]
pub(in crate::object) struct Page {
    /// In the store's order.
    pub(in crate::object) objects: Vec<ObjectMeta>,
    pub(in crate::object) directories: BTreeSet<Path>,
    /// Keys that no request can name, such as `a//b`.
    pub(in crate::object) unusable: Vec<String>,
    /// The store is an Azure account with a hierarchical namespace.
    pub(in crate::object) is_hierarchical: bool,
    pub(in crate::object) is_of_gateway: bool,
    token: Option<String>,
}

impl Page {
    fn new(mut listed: ListResult, token: Option<String>, cursor: &Cursor) -> Self {
        let keys = listed.extensions.get::<Keys>();
        let misread =
            keys.map(|keys| keys.take_misread(&mut listed.objects, cursor.skips_directories));
        Self {
            is_hierarchical: listed.extensions.get::<Hierarchical>().is_some(),
            is_of_gateway: listed.extensions.get::<Gateway>().is_some(),
            objects: listed.objects,
            directories: listed.common_prefixes.into_iter().collect(),
            unusable: misread.unwrap_or_default(),
            token,
        }
    }
}

impl Requests {
    /// Fetches the next page, which may be empty, and advances `cursor`.
    pub(in crate::object) fn page<'a>(
        &'a self,
        client: &'a Client,
        cursor: &'a mut Cursor,
    ) -> Pending<'a, Page> {
        Box::pin(async move {
            let key = match &client.backend().remote {
                Some(remote) => format!("{}/{}", remote.place.bucket, cursor.prefix),
                None => cursor.prefix.clone(),
            };
            let at = &*cursor;
            let attempt = || page_once(client, at, &key);
            let mut page = self.run("list", key.clone(), 0, attempt).await?;
            cursor.advance(page.token.take());
            Ok(page)
        })
    }

    /// All remaining pages as one.
    pub(in crate::object) async fn list(
        &self,
        client: &Client,
        mut cursor: Cursor,
    ) -> Result<Page, StoreError> {
        let mut all = Page::default();
        while !cursor.has_ended {
            let page = self.page(client, &mut cursor).await?;
            all.objects.extend(page.objects);
            all.directories.extend(page.directories);
            all.unusable.extend(page.unusable);
        }
        Ok(all)
    }
}

async fn page_once(client: &Client, cursor: &Cursor, key: &str) -> Result<Page, StoreError> {
    let backend = client.backend();
    let listed = match &backend.remote {
        Some(remote) => remote_page(remote, cursor).await,
        None => local_page(&*backend.store, cursor).await,
    };
    let mut page = listed.map_err(|error| explain(key, error))?;
    page.token.take_if(|token| token.is_empty());
    match &page.token {
        Some(token) if cursor.seen.contains(&cursor.hash(token)) => Err(temporary(
            "list",
            key,
            "the server repeated a continuation token, so the listing would never end; check any \
             cache or proxy in front of the bucket",
        )),
        _ => Ok(page),
    }
}

fn explain(key: &str, error: Error) -> StoreError {
    if let Error::InvalidPath { .. } = error {
        return StoreError::Invalid(format!("{error}; rename that object"));
    }
    match as_error("list", key, error) {
        // Callers take `NotFound` for a missing object.
        StoreError::NotFound { key } => StoreError::Denied {
            operation: "list",
            key,
            detail: "the store found nothing to list; does the bucket exist?".to_owned(),
        },
        error => error,
    }
}

/// A directory or the memory has no pages, so each object counts as progress.
async fn local_page(store: &dyn ObjectStore, cursor: &Cursor) -> object_store::Result<Page> {
    let (directory, _) = cursor.prefix.rsplit_once('/').unwrap_or_default();
    let below = Path::parse(directory)?;
    if cursor.is_delimited {
        let listed = store.list_with_delimiter(Some(&below)).await?;
        return Ok(Page::new(listed, None, cursor));
    }
    let (mut page, mut objects) = (Page::default(), store.list(Some(&below)));
    while let Some(object) = objects.try_next().await? {
        Flow::note_progress();
        if object.location.as_ref().starts_with(&cursor.prefix) {
            page.objects.push(object);
        }
    }
    Ok(page)
}

async fn remote_page(remote: &Remote, cursor: &Cursor) -> object_store::Result<Page> {
    let options = PaginatedListOptions {
        offset: cursor.after.clone(),
        delimiter: cursor.is_delimited.then_some("/".into()),
        max_keys: cursor.keys_max,
        page_token: cursor.token.clone(),
        ..PaginatedListOptions::default()
    };
    let prefix = (!cursor.prefix.is_empty()).then_some(cursor.prefix.as_str());
    let listed = remote.paged.list_paginated(prefix, options).await;
    match (listed, &remote.s3) {
        (Ok(listed), _) => Ok(Page::new(listed.result, listed.page_token, cursor)),
        // `object_store` rejects the whole page for one key that it cannot name.
        (Err(Error::InvalidPath { .. }), Some(s3)) => raw_page(s3, cursor).await,
        (Err(error), _) => Err(error),
    }
}

/// A response to ListObjectsV2. `T` is the type of times, which `object_store` does not export.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawPage<T> {
    #[serde(default = "Vec::new")]
    contents: Vec<RawObject<T>>,
    #[serde(default)]
    common_prefixes: Vec<RawDirectory>,
    next_continuation_token: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawObject<T> {
    key: String,
    size: u64,
    last_modified: T,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawDirectory {
    prefix: String,
}

async fn raw_page(s3: &Signed, cursor: &Cursor) -> object_store::Result<Page> {
    let keys_max = cursor.keys_max.map(|max| max.to_string());
    let mut query = vec![("list-type", "2"), ("prefix", cursor.prefix.as_str())];
    query.extend(cursor.after.as_deref().map(|it| ("start-after", it)));
    query.extend(cursor.token().map(|it| ("continuation-token", it)));
    query.extend(keys_max.as_deref().map(|it| ("max-keys", it)));
    query.extend(cursor.is_delimited.then_some(("delimiter", "/")));
    let text = s3.get(&query).await?;
    let raw: RawPage<_> = quick_xml::de::from_str(&text).map_err(|error| Error::Generic {
        store: "S3",
        source: error.into(),
    })?;
    let mut page = Page {
        token: raw.next_continuation_token,
        ..Page::default()
    };
    for object in raw.contents {
        let meaning = Meaning::of(&object.key, object.size == 0);
        match usable(&object.key).filter(|_| meaning != Meaning::Misread) {
            Some(_) if meaning == Meaning::Directory && cursor.skips_directories => {}
            Some(location) => page.objects.push(ObjectMeta {
                location,
                last_modified: object.last_modified,
                size: object.size,
                e_tag: None,
                version: None,
            }),
            None => page.unusable.push(object.key),
        }
    }
    for RawDirectory { prefix } in raw.common_prefixes {
        match usable(&prefix) {
            Some(path) => page.directories.extend([path]),
            None => page.unusable.push(prefix),
        }
    }
    Ok(page)
}

/// As in all other pages, a key that stands for a directory loses its slash.
fn usable(key: &str) -> Option<Path> {
    let name = key.strip_suffix('/').unwrap_or(key);
    let path = Path::parse(key).ok()?;
    (path.as_ref() == name && !name.is_empty()).then_some(path)
}
