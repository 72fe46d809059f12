//! No extent names an object that was not stored, or that was deleted.

use futures::FutureExt;
use heliofs_proto::ids::SegmentId;
use meta_core::{View, query};
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;

use crate::records::{NAME, VOLUME};

pub(super) fn check(view: &impl View, bucket: &InMemory) {
    let live = query::segments(view, VOLUME, SegmentId(0), query::PAGE_MAX);
    for (segment, record) in live.expect("records can be read") {
        let path = format!("{NAME}/{}", segment.object_name()).into();
        let found = bucket
            .head(&path)
            .now_or_never()
            .expect("memory answers at once");
        if !found.is_ok_and(|object| object.size == record.length) {
            super::broken(
                "stored",
                format!("the bucket lacks {path}, which files refer to"),
            );
        }
    }
}
