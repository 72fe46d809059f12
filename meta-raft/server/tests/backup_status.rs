//! What a node reports about the writer of a backup.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, local_command::Op, log_item::Item};

use crate::raw::Cluster;

#[tokio::test]
async fn the_writer_of_a_former_epoch_is_not_reported() {
    let cluster = Cluster::start().await;
    let source = cluster.backup_source();
    let node = source.node();
    let volume = VolumeId(node.state.volumes()[0].id);
    let head = || node.state.head(volume).unwrap().0;
    let failing = v1::BackupProgress {
        problem: "cannot read the changelog".to_owned(),
        ..Default::default()
    };
    let former = head().epoch;
    source.publish_in(volume, former, failing.clone());

    // A recovery waits for the last uploads of the volume that it has demoted.
    let demoted = source.demote(volume, String::new(), "a recovery".to_owned());
    demoted.await.unwrap();
    assert_eq!(cluster.backup_progress().await, Some(failing.clone()));

    let op = Some(Op::MirrorPromote(v1::MirrorPromote {
        volume: volume.0,
        at: Some(head().into()),
        epoch: former.0 + 1,
        ..Default::default()
    }));
    let promoted = node.proposer.propose(Item::Local(v1::LocalCommand { op }));
    promoted.await.unwrap();
    assert_ne!(head().epoch, former);
    assert_eq!(cluster.backup_progress().await, None);
    source.publish_in(volume, former, failing.clone());
    assert_eq!(cluster.backup_progress().await, None);

    source.publish(volume, Some(failing.clone()));
    assert_eq!(cluster.backup_progress().await, Some(failing));
    drop(source);
    cluster.stop().await;
}
