//! The data path, the markers, and the commands that list and delete.

use blockstore::object::create_bucket;
use blockstore::object::marker::MARKER_NAME;
use blockstore::{SegmentStore, StoreOptions};
use heliofs_admin::volume::segments;
use heliofs_backup::lineage::{Lineage, evidence};
use heliofs_proto::ids::SegmentId;

use super::{PREFIX, UUID, VOLUME, data, open, populate, segment, storage};
use crate::server::Server;
use crate::table::{Failure, Outcome, Row, ensure};

async fn setup(server: &Server) -> Outcome {
    populate(server, "own", &[1, 2, 3]).await?;
    server.insert("own/vol2/object", "of another volume");
    Ok(())
}

#[test]
fn a_mount_writes_reads_and_deletes_segments() {
    let row = Row::changing(&[
        "+own/vol/04/0000000000000004",
        "-own/vol/02/0000000000000002",
    ]);
    row.check(setup, async |server| {
        let options = StoreOptions {
            memory_cache_bytes: 0,
            ..StoreOptions::default()
        };
        let store = SegmentStore::open(&storage(server, "own"), PREFIX, VOLUME, options)?;
        store.put(segment(4).0).await?;
        for id in [1, 4] {
            ensure(store.read(segment(id).1).await? == data(id), "wrong data")?;
        }
        ensure(
            store.frame_table(SegmentId(3)).await?.len() == 1,
            "wrong frames",
        )?;
        store.check_epoch(0).await?;
        Ok(store.delete(&[SegmentId(2)]).await.remove(0).1?)
    });
}

#[test]
fn format_creates_and_claims_a_bucket() {
    Row::changing(&["+new", "+new/vol/.heliofs-volume"]).check(setup, async |server| {
        create_bucket(&storage(server, "new"), &StoreOptions::default()).await?;
        let bucket = open(server, "new")?;
        bucket.check_segment_writes().await?;
        Ok(bucket.claim_marker(UUID).await?)
    });
}

#[test]
fn format_does_not_claim_the_prefix_of_another_volume() {
    Row::changing(&[]).check(setup, async |server| {
        let bucket = open(server, "own")?;
        ensure(
            bucket.owner().await?.as_deref() == Some(UUID),
            "wrong owner",
        )?;
        match bucket.claim_marker("another").await {
            Err(blockstore::StoreError::AlreadyExists { .. }) => Ok(()),
            Err(error) => Err(error.into()),
            Ok(()) => Err(Failure::wrong("the prefix was claimed twice")),
        }
    });
}

#[test]
fn a_failed_format_releases_its_marker() {
    Row::changing(&["-own/vol/.heliofs-volume"]).check(setup, async |server| {
        Ok(open(server, "own")?.release_marker(UUID).await?)
    });
}

#[test]
fn a_promotion_stops_the_deletions_of_the_former_source() {
    Row::changing(&["+own/vol/.heliofs-epoch"]).check(setup, async |server| {
        let markers = evidence::open(&storage(server, "own"), PREFIX)?;
        evidence::announce(&markers, 1, &Lineage::default()).await?;
        let former = open(server, "own")?;
        ensure(
            former.check_epoch(0).await.is_err(),
            "the former source may delete",
        )
    });
}

#[test]
fn gc_lists_every_object_and_deletes_a_leak() {
    Row::changing(&["-own/vol/03/0000000000000003"]).check(setup, async |server| {
        let bucket = segments::bucket(&storage(server, "own"), PREFIX).await?;
        let live = [1, 2].map(|id| SegmentId(id).object_name());
        let listed = bucket.list("").await?.into_iter().map(|(name, _)| name);
        let (kept, leaks): (Vec<_>, Vec<_>) =
            listed.partition(|name| name == MARKER_NAME || live.contains(name));
        ensure(kept.len() == 3, "the listing lacks or repeats an object")?;
        evidence::markers(&bucket).await?;
        bucket.check_epoch(0).await?;
        for name in leaks {
            bucket.delete(&name).await?;
        }
        Ok(())
    });
}

#[test]
fn destroy_deletes_the_marker_last() {
    let mut row = Row::changing(&[
        "-own/vol/.heliofs-volume",
        "-own/vol/01/0000000000000001",
        "-own/vol/02/0000000000000002",
        "-own/vol/03/0000000000000003",
    ]);
    row.invariant = |objects| {
        objects.contains_key("own/vol/.heliofs-volume")
            || !objects.keys().any(|it| it.starts_with("own/vol/"))
    };
    row.check(setup, async |server| {
        open(server, "own")?.delete_all().await?;
        Ok(())
    });
}
