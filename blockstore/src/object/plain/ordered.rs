//! Chooses how a [`PlainBucket`] is listed, so that its keys arrive in byte order.

use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::{BoxStream, try_unfold};

use super::{PlainBucket, PlainObject, described};
use crate::StoreError;
use crate::object::backend::layout;
use crate::object::listing::{From, Listing, Pager};
use crate::object::requests::Cursor;

/// Any entry shows the kind of an Azure account, so the page that asks for it is small.
const PROBE_KEYS: usize = 100;

type Objects = BoxStream<'static, Result<PlainObject, StoreError>>;

/// The pages of a bucket. All keys here are whole keys.
pub(super) struct Pages {
    pub(super) bucket: PlainBucket,
    pub(super) left_out: Box<dyn Fn(&str) + Send + Sync>,
}

impl Pages {
    pub(super) async fn in_order(
        self,
        prefix: String,
        from: Option<From>,
    ) -> Result<Objects, StoreError> {
        let bucket = &self.bucket;
        if bucket.service == layout::AZURE && self.is_hierarchical(&prefix).await? {
            let walk = Walk {
                pages: self,
                from,
                pending: vec![Entry::Directory(prefix)],
            };
            let objects = try_unfold(walk, async |mut walk| {
                Ok(walk.next().await?.map(|object| (object, walk)))
            });
            return Ok(objects.boxed());
        }
        let bytewise = bucket.service != "s3" || bucket.place.is_amazon();
        let listing = Listing::new(self, &prefix, from, bytewise);
        let objects = try_unfold(listing, async |mut listing| {
            Ok(listing.next().await?.map(|object| (object, listing)))
        });
        Ok(objects.boxed())
    }

    async fn is_hierarchical(&self, prefix: &str) -> Result<bool, StoreError> {
        let (bucket, mut cursor) = (&self.bucket, Cursor::new(prefix, None));
        cursor.keys_max = Some(PROBE_KEYS);
        loop {
            let page = bucket.requests.page(&bucket.client, &mut cursor).await?;
            if page.is_hierarchical || !page.objects.is_empty() || cursor.has_ended() {
                return Ok(page.is_hierarchical);
            }
        }
    }
}

#[async_trait]
impl Pager for Pages {
    async fn page(&self, cursor: &mut Cursor) -> Result<Vec<PlainObject>, StoreError> {
        let bucket = &self.bucket;
        cursor.skips_directories = true;
        let page = bucket.requests.page(&bucket.client, cursor).await?;
        // After a look at what comes next, the listing meets the same keys again.
        if cursor.keys_max.is_none() {
            page.unusable.iter().for_each(|key| (self.left_out)(key));
        }
        Ok(page.objects.iter().map(described).collect())
    }
}

enum Entry {
    Object(PlainObject),
    /// Empty, or ending with a slash, so that it sorts where its objects do.
    Directory(String),
}

impl Entry {
    fn key(&self) -> &str {
        match self {
            Self::Object(object) => &object.key,
            Self::Directory(prefix) => prefix,
        }
    }

    fn is_before(&self, from: &From) -> bool {
        match self {
            Self::Object(object) => from.skips(&object.key),
            Self::Directory(prefix) => *prefix < from.key && !from.key.starts_with(prefix),
        }
    }
}

/// Lists and sorts one directory at a time. Unlike [`Listing`], it relies neither on the store's
/// order nor on its ability to begin after a given key.
struct Walk {
    pages: Pages,
    from: Option<From>,
    /// In descending order.
    pending: Vec<Entry>,
}

impl Walk {
    async fn next(&mut self) -> Result<Option<PlainObject>, StoreError> {
        while let Some(entry) = self.pending.pop() {
            match entry {
                _ if self.from.as_ref().is_some_and(|it| entry.is_before(it)) => {}
                Entry::Object(object) => return Ok(Some(object)),
                Entry::Directory(prefix) => self.enter(&prefix).await?,
            }
        }
        Ok(None)
    }

    async fn enter(&mut self, prefix: &str) -> Result<(), StoreError> {
        let (bucket, cursor) = (&self.pages.bucket, Cursor::new(prefix, None).delimited());
        let listed = bucket.requests.list(&bucket.client, cursor).await?;
        listed
            .unusable
            .iter()
            .for_each(|key| (self.pages.left_out)(key));
        let objects = listed.objects.iter().map(described).map(Entry::Object);
        let directories = listed.directories.iter().map(|it| format!("{it}/"));
        let directories = directories.filter(|it| it != prefix).map(Entry::Directory);
        let mut entries: Vec<_> = objects.chain(directories).collect();
        entries.sort_unstable_by(|a, b| b.key().cmp(a.key()));
        self.pending.append(&mut entries);
        Ok(())
    }
}
