//! The driver at a mirror, before and after its promotion.

use std::fs;
use std::io::ErrorKind;
use std::time::Duration;

use heliofs_csi::wire::csi;
use tonic::Code;

use super::driver::{
    Controller, MIB, Node, VOLUME, assert_fails, capability, creation, range, secrets,
};
use super::node::write_synced;
use crate::support::mirror::{catch_up, mirror_of};
use crate::support::token::token;
use crate::support::{Cluster, need_root_and_fuse, wait_for};

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_gives_no_bad_mount_and_a_volume_becomes_writable_after_the_promotion() {
    need_root_and_fuse();
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    source.format_file(VOLUME, &[]);
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    let (controller, node) = (Controller::start(), Node::start());
    let (near, far) = (
        secrets(&source, &source.token_file),
        secrets(&mirror, &mirror.token_file),
    );
    let id = &controller
        .create(creation("claim", MIB, &near))
        .unwrap()
        .volume_id;
    let writer = node.publish(node.publication(id, "writer", &near)).unwrap();
    write_synced(&writer.join("file"), 10_000).unwrap();
    node.unpublish(id, &writer).unwrap();
    catch_up(&source, &mirror, VOLUME);

    let (rejected, names_source) = (
        Code::FailedPrecondition,
        &format!("mirror of {}", source.url()),
    );
    assert_fails(
        controller.create(creation("new", MIB, &far)),
        rejected,
        names_source,
    );
    assert_fails(
        controller.expand(id, range(2 * MIB, 0), &far),
        rejected,
        names_source,
    );
    assert_fails(controller.delete(id, &far), rejected, names_source);
    assert_fails(
        controller.delete("photos/kubernetes/late/data", &far),
        rejected,
        names_source,
    );

    let limited = secrets(&mirror, &token(&mirror, "nodes", &[VOLUME]));
    let publication = |id, pod, option| csi::PublishRequest {
        volume_capability: Some(capability(&[option], "2000")),
        ..node.publication(id, pod, &limited)
    };
    for message in ["/missing does not exist", "its lag is"] {
        assert_fails(
            node.publish(publication("photos/missing", "x", "ro")),
            Code::NotFound,
            message,
        );
    }
    assert_fails(
        node.publish(publication(id, "x", "rw")),
        rejected,
        "follow-promotion",
    );
    assert!(node.list("pods").is_empty() && node.list("state/mounts").is_empty());

    let reader = node.publish(publication(id, "reader", "ro")).unwrap();
    let follower = node
        .publish(publication(id, "follower", "follow-promotion"))
        .unwrap();
    assert_eq!(fs::read(reader.join("file")).unwrap().len(), 10_000);
    let write = || write_synced(&follower.join("after"), 10_000);
    assert_eq!(write().unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);

    mirror
        .run(&["mirror", "promote", &mirror.volume_url(VOLUME)])
        .success();
    wait_for("a writable volume", Duration::from_secs(60), || {
        write().ok()
    });
    assert_eq!(fs::read(reader.join("after")).unwrap().len(), 10_000);
    assert_fails(
        controller.create(creation("new", MIB, &near)),
        rejected,
        "read-only",
    );
    // A Secret that names both clusters finds the one that writes.
    let mut both = near.clone();
    both.insert(
        "meta".to_owned(),
        format!("{},{}", source.url(), mirror.url()),
    );
    controller.create(creation("new", MIB, &both)).unwrap();
    assert_eq!(
        controller.expand(id, range(2 * MIB, 0), &far).unwrap(),
        2 * MIB
    );
}
