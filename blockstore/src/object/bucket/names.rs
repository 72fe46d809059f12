//! [`Names`]: lists the objects of a volume by their names below its prefix.

use std::sync::Arc;

use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::BoxStream;

use super::Bucket;
use super::reach::Way;
use crate::StoreError;
use crate::object::backend::layout;
use crate::object::requests::{Cursor, Requests};

pub(in crate::object) struct Names<'a> {
    requests: &'a Requests,
    /// A listing does not follow a move, because its tokens mean nothing to another bucket.
    way: Arc<Way>,
}

/// Names and lengths of objects.
type Listed = Vec<(String, u64)>;

impl Bucket {
    /// As [`Bucket::list_prefix`], but a page of each shard at a time, in no particular order. No
    /// request is in flight between two items, so the caller may take its time.
    pub fn list_pages(&self, prefix: &str) -> BoxStream<'_, Result<Listed, StoreError>> {
        let names = Names::of(self);
        let shards = names.way.shards.iter();
        let cursors: Vec<Cursor> = shards
            .map(|shard| Cursor::new(&format!("{}/{prefix}", shard.prefix), None))
            .collect();
        futures::stream::try_unfold((names, cursors), |(names, mut cursors)| async move {
            let page = names.next_of_all(&mut cursors).await?;
            Ok::<_, StoreError>(page.map(|page| (page, (names, cursors))))
        })
        .boxed()
    }
}

impl<'a> Names<'a> {
    pub(in crate::object) fn of(bucket: &'a Bucket) -> Self {
        Self {
            requests: &bucket.requests,
            way: bucket.reach.way(),
        }
    }

    /// See [`Bucket::list_prefix`].
    pub(super) async fn all(
        &self,
        prefix: &str,
        after: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        let listings = (0..self.way.shards.len()).map(|shard| async move {
            let volume = &self.way.shards[shard].prefix;
            let after = (!after.is_empty()).then(|| format!("{volume}/{after}"));
            let mut cursor = Cursor::new(&format!("{volume}/{prefix}"), after);
            let mut found = Vec::new();
            while !cursor.has_ended() {
                found.extend(self.next(shard, &mut cursor).await?);
            }
            Ok::<_, StoreError>(found)
        });
        let listings = try_join_all(listings).await?;
        Ok(listings.into_iter().flatten().collect())
    }

    /// Whether a listing shows the object `name` directly below the prefix.
    pub(in crate::object) async fn has_at_top(&self, name: &str) -> Result<bool, StoreError> {
        let shard = self.way.shard(name);
        let cursor = Cursor::below(shard.prefix.as_ref()).delimited();
        let listed = self.requests.list(&shard.client, cursor).await?;
        let path = shard.path(name);
        Ok(listed.objects.iter().any(|object| object.location == path))
    }

    /// `None` once every shard's listing has ended.
    async fn next_of_all(&self, cursors: &mut [Cursor]) -> Result<Option<Listed>, StoreError> {
        let mut requests = Vec::new();
        for (shard, cursor) in cursors.iter_mut().enumerate() {
            if !cursor.has_ended() {
                requests.push(self.next(shard, cursor));
            }
        }
        let pages = try_join_all(requests).await?;
        Ok((!pages.is_empty()).then(|| pages.into_iter().flatten().collect()))
    }

    async fn next(
        &self,
        index: usize,
        cursor: &mut Cursor,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        let shards = &self.way.shards;
        let page = self.requests.page(&shards[index].client, cursor).await?;
        if let Some(key) = page.unusable.first() {
            return Err(StoreError::Invalid(format!(
                "the key {key:?} is not valid below a volume's prefix; rename that object"
            )));
        }
        let strip = shards[index].prefix.as_ref().len() + 1;
        let named = page.objects.iter().filter_map(|object| {
            let key = object.location.as_ref();
            let name = key.get(strip..).unwrap_or_default();
            let is_wanted = cursor.after.as_deref().is_none_or(|after| key > after);
            // No read would find an object in another shard, so it must not count as present.
            let is_in_place = layout::shard_of(name, shards.len()) == index;
            (is_wanted && is_in_place).then(|| (name.to_owned(), object.size))
        });
        Ok(named.collect())
    }
}
