//! The move of a volume to another bucket, from its start and after interruptions.

use std::time::Duration;

use futures::FutureExt;
use heliofs_admin::volume::config::move_objects;
use heliofs_proto::v1::Volume;

use super::{PREFIX, object, path, populate, storage};
use crate::s3::Objects;
use crate::server::Server;
use crate::table::{Outcome, Row};

const OLD_MARKER: &str = "old/vol/.heliofs-volume";

/// The move polls both buckets for a fixed time, so a slow store means fewer identical requests.
const LATENCY: Duration = Duration::from_secs(4);

fn row(changes: &'static [&'static str]) -> Row {
    Row {
        invariant: |objects| {
            !has_left(objects)
                || [1, 2]
                    .iter()
                    .all(|id| objects.contains_key(&path("new", *id)))
        },
        // A volume may leave a bucket that rejects writes, whose marker then stays as it is.
        // A probe that cannot be removed is only worth a warning, as for `sync`.
        view: |path, content| {
            let is_probe = path.contains("/.heliofs-volume-probe-");
            (path != OLD_MARKER && !is_probe).then(|| content.clone())
        },
        latency: LATENCY,
        ..Row::changing(changes)
    }
}

fn has_left(objects: &Objects) -> bool {
    String::from_utf8_lossy(&objects[OLD_MARKER]).contains("moved_to")
}

async fn setup(server: &Server) -> Outcome {
    populate(server, "old", &[1, 2]).await
}

async fn run(server: &Server) -> Outcome {
    // The cluster switches to the new bucket just before the old one is marked.
    let current = if has_left(&server.objects()) {
        "new"
    } else {
        "old"
    };
    let volume = Volume {
        name: PREFIX.to_owned(),
        storage: Some(storage(server, current)),
        ..Volume::default()
    };
    Ok(move_objects(&volume, &storage(server, "new")).await?)
}

/// Abandons a move while it waits for the response to the request that fulfils `condition`.
async fn interrupt(server: &Server, condition: fn(&Objects) -> bool) -> Outcome {
    setup(server).await?;
    let mut moving = run(server).boxed_local();
    while !condition(&server.objects()) {
        let step = tokio::time::timeout(LATENCY / 2, &mut moving).await;
        step.expect_err("the move is still running");
    }
    Ok(())
}

#[test]
fn a_move_copies_everything_before_it_leaves() {
    let row = row(&[
        "+new",
        "+new/vol/.heliofs-volume",
        "+new/vol/01/0000000000000001",
        "+new/vol/02/0000000000000002",
    ]);
    row.check(setup, run);
}

#[test]
fn a_repeated_move_does_not_take_its_own_marker_for_a_complete_copy() {
    let claimed = async |server: &Server| {
        interrupt(server, |it| it.contains_key("new/vol/.heliofs-volume")).await
    };
    let row = row(&[
        "-new/vol/.heliofs-volume-move",
        "+new/vol/01/0000000000000001",
        "+new/vol/02/0000000000000002",
    ]);
    row.check(claimed, run);
}

#[test]
fn a_resumed_move_copies_what_mounts_wrote_after_the_switch() {
    let switched = async |server: &Server| -> Outcome {
        interrupt(server, has_left).await?;
        server.insert(&path("old", 3), object(3));
        Ok(())
    };
    row(&[
        "-new/vol/.heliofs-volume-move",
        "+new/vol/03/0000000000000003",
    ])
    .check(switched, run);
}
