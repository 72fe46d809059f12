//! `gc`, `compact` and `fsck` on a volume with more segments than fit into one page.

use std::fs;
use std::path::Path;
use std::time::Duration;

use blockstore::SegmentBuilder;
use futures::future::join_all;
use heliofs_proto::ids::{SegmentId, VolumeId};
use heliofs_proto::limits::{COMMIT_EXTENTS_MAX, SEGMENTS_ALLOCATE_MAX};
use heliofs_proto::v1::{self, FileKind, command::Op};
use meta_client::{Session, SessionOptions, Token};

use super::{content, fsck, object_path, plant};
use crate::support::{Cluster, wait_for};

const VOLUME: &str = "paged";

/// A page has 4,096 segments.
const SEGMENTS: usize = 4900;

/// Both pages have sparse segments.
const SPARSE_EVERY: usize = 7;

async fn run(session: &Session, op: Op) -> v1::Reply {
    session.mutate(v1::Caller::default(), op).await.unwrap()
}

/// Ascending IDs whose objects share one directory, because `gc` pages through each by itself.
async fn allocate(session: &Session, at_least: usize) -> Vec<u64> {
    let count = SEGMENTS_ALLOCATE_MAX;
    let requests = (0..at_least.div_ceil(count as usize / 256)).map(|_| {
        run(
            session,
            Op::SegmentsAllocate(v1::SegmentsAllocate { count }),
        )
    });
    let mut ids = Vec::new();
    for reply in join_all(requests).await {
        ids.extend((reply.value..reply.value + u64::from(count)).step_by(256));
    }
    ids.sort_unstable();
    ids
}

/// Writes a file with one extent in each segment. The last one reaches beyond its frame.
async fn write_file(session: &Session, volume: VolumeId, bucket: &Path, ids: &[u64]) {
    let create = Op::Create(v1::Create {
        parent: 1,
        name: "file".into(),
        kind: FileKind::File.into(),
        ..v1::Create::default()
    });
    let ino = run(session, create).await.attr.unwrap().ino;
    fs::create_dir_all(bucket.join("00")).unwrap();
    let mut stored = Vec::new();
    for (index, &id) in ids.iter().enumerate() {
        let mut builder = SegmentBuilder::new(volume, SegmentId(id));
        let frame = builder.add_frame(vec![content(1000, 1).into()]).unwrap();
        let segment = builder.finish();
        fs::write(object_path(bucket, id), segment.to_bytes()).unwrap();
        let extent = v1::Extent {
            offset: 1000 * index as u64,
            length: if index.is_multiple_of(SPARSE_EVERY) {
                100
            } else {
                1000
            },
            segment: id,
            frame: frame.0,
            frame_offset: u32::from(index + 1 == ids.len()),
            ..v1::Extent::default()
        };
        stored.push((segment.record(), extent));
    }
    for chunk in stored.chunks(COMMIT_EXTENTS_MAX) {
        let (segments, extents) = chunk.iter().cloned().unzip();
        let files = vec![v1::FileCommit {
            ino,
            extents,
            ..v1::FileCommit::default()
        }];
        run(session, Op::Commit(v1::Commit { segments, files })).await;
    }
}

#[test]
fn gc_compact_and_fsck_see_each_segment_of_several_pages_once() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let volume = VolumeId(cluster.volume(VOLUME)["id"].as_u64().unwrap() as u32);
    let bucket = cluster.directory.join("bucket").join(VOLUME);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (ids, leaks) = runtime.block_on(async {
        let options = SessionOptions {
            volume: VOLUME.to_owned(),
            ..SessionOptions::default()
        };
        let token = Token::from_file(&cluster.token_file).unwrap();
        let nodes = meta_client::Cluster::from_url(&cluster.url().parse().unwrap(), token);
        let session = Session::attach(nodes, options).await.unwrap();
        let ids = allocate(&session, SEGMENTS + 2).await;
        let leaks = [ids[0], ids[SEGMENTS + 1]].map(|id| plant(&bucket, id));
        let ids = ids[1..=SEGMENTS].to_vec();
        write_file(&session, volume, &bucket, &ids).await;
        session.detach().await;
        (ids, leaks)
    });

    let url = cluster.volume_url(VOLUME);
    let collected = wait_for("the end of the session", Duration::from_secs(60), || {
        let ran = cluster.run(&["gc", &url, "--delete", "--json"]).success();
        leaks.iter().all(|it| !it.exists()).then(|| ran.json())
    });
    assert_eq!(collected["live"], SEGMENTS);
    assert!(ids.iter().all(|id| object_path(&bucket, *id).exists()));

    fs::remove_file(object_path(&bucket, ids[SEGMENTS - 2])).unwrap();
    for id in [ids[1], ids[SEGMENTS - 3]] {
        let path = object_path(&bucket, id);
        let mut object = fs::read(&path).unwrap();
        object[0] ^= 1;
        fs::write(path, object).unwrap();
    }
    let ran = fsck(&cluster, VOLUME, &["--level", "data"]);
    assert_eq!(ran.code, 4, "{}", ran.err);
    let report = ran.json();
    assert_eq!(report["segments"], collected["live"]);
    assert_eq!(report["problems"].as_array().unwrap().len(), 1, "{report}");
    let damages = report["damages"].as_array().unwrap();
    assert_eq!(damages.len(), 3, "{report}");
    assert!(damages.iter().all(|it| it["files"][0] == "/file"));

    // The missing object and the extent beyond its frame stay, and are reported once.
    let ran = cluster.run(&["compact", &url, "--json"]);
    assert_eq!(ran.code, 1, "{}", ran.err);
    assert_eq!(ran.json()["unreadable_extents"], 2);
    let collected = cluster.run(&["gc", &url, "--json"]).success().json();
    assert!(collected["live"].as_u64().unwrap() < 8, "{collected}");
    assert!(collected["deleting"].as_u64().unwrap() >= SEGMENTS as u64 - 2);
}
