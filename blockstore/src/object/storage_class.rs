//! Stores segments in a volume's storage class.
//!
//! Markers and other control objects stay in the bucket's default class. They are small and often
//! read or replaced, which the colder classes charge extra for.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures::stream::BoxStream;
use heliofs_proto::ids::SegmentId;
use object_store::path::Path;
use object_store::{
    Attribute, CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

/// Wraps `store` so that it puts segments into `class`. An empty class changes nothing.
pub(crate) fn for_segments(store: Arc<dyn ObjectStore>, class: &str) -> Arc<dyn ObjectStore> {
    if class.is_empty() {
        return store;
    }
    let class = class.to_owned();
    Arc::new(Classed { store, class })
}

fn is_segment(path: &Path) -> bool {
    let id = path.filename().map(|name| u64::from_str_radix(name, 16));
    matches!(id, Some(Ok(id)) if path.as_ref().ends_with(&SegmentId(id).object_name()))
}

#[derive(Debug)]
struct Classed {
    store: Arc<dyn ObjectStore>,
    class: String,
}

impl fmt::Display for Classed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

#[async_trait]
impl ObjectStore for Classed {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        mut options: PutOptions,
    ) -> Result<PutResult> {
        if is_segment(path) {
            let class = self.class.clone().into();
            options.attributes.insert(Attribute::StorageClass, class);
        }
        self.store.put_opts(path, payload, options).await
    }

    // A segment is always stored with a single request.
    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.store.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.store.get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.store.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.store.list(prefix)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.store.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.store.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.store.copy_opts(from, to, options).await
    }
}
