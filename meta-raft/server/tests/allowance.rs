//! The allowance of inline data that a node grants to sessions.

use heliofs_proto::inline::COMMAND_BYTES_MAX;
use heliofs_proto::v1;

use crate::raw::{Cluster, PATIENCE, VOLUME};

/// What a new session of this release is granted with its welcome.
async fn first_allowance(cluster: &Cluster, volume: &str) -> u64 {
    let attached = cluster.attach_as(|hello| {
        hello.volume = volume.to_owned();
        hello.reads_encrypted_inline = true;
    });
    attached.await.welcome.inline_limit.unwrap()
}

#[tokio::test]
async fn the_welcome_covers_the_first_flush_unless_the_rate_is_zero() {
    let cluster = Cluster::start().await;
    let older = cluster.attach().await;
    assert!(first_allowance(&cluster, VOLUME).await > COMMAND_BYTES_MAX as u64);
    cluster.shown().hub.set_inline_rate(0);
    assert_eq!(first_allowance(&cluster, VOLUME).await, 0);
    drop(older);
    cluster.stop().await;
}

#[tokio::test]
async fn an_encrypted_volume_gets_no_allowance_until_an_older_session_has_ended() {
    const NAME: &str = "secret";
    let cluster = Cluster::start().await;
    let encryption = v1::Encryption {
        cipher: "aes-256-gcm".into(),
        key_id: 1,
        keys: vec![v1::WrappedKey::default()],
        ..Default::default()
    };
    let create = v1::VolumeCreate {
        name: NAME.into(),
        storage: Some(v1::StorageConfig {
            storage: "memory".into(),
            encryption: Some(encryption),
            ..Default::default()
        }),
        settings: Some(v1::VolumeSettings {
            core_level: meta_core::limits::CORE_LEVEL_MAX,
            ..Default::default()
        }),
        ..Default::default()
    };
    cluster.admin().create_volume(create).await.unwrap();
    assert_ne!(first_allowance(&cluster, NAME).await, 0);

    let older = cluster
        .attach_as(|it| it.volume = NAME.into())
        .await
        .session;
    let assert_withheld = async |cluster: &Cluster| {
        let allowance = first_allowance(cluster, NAME).await;
        // On a slow machine, the silent session may have expired already.
        let sessions = cluster.shown().hub.status();
        assert!(allowance == 0 || sessions.iter().all(|it| it.session != older));
    };
    assert_withheld(&cluster).await;
    let cluster = cluster.restarted(|_| {}).await;
    assert_withheld(&cluster).await;

    let granted = async {
        while first_allowance(&cluster, NAME).await == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(3 * PATIENCE, granted).await.unwrap();
    cluster.stop().await;
}
