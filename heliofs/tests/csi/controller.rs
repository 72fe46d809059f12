//! The Identity and Controller services, against the specification's required behaviour.

use std::path::Path;
use std::time::Duration;

use heliofs_csi::wire::csi::controller_client::ControllerClient;
use heliofs_csi::wire::csi::identity_client::IdentityClient;
use heliofs_csi::wire::csi::volume_capability::AccessType;
use heliofs_csi::wire::csi::volume_content_source::{SnapshotSource, Type};
use heliofs_csi::wire::csi::{self, Empty};
use heliofs_sdk::{Config, Token, Volume};
use serde_json::Value;
use tonic::Code;

use super::driver::{
    Controller, MIB, VOLUME, assert_fails, capability, clone_of, creation, map, range, secrets,
};
use crate::HELIOFS;
use crate::support::token::token;
use crate::support::{Cluster, Process, noise, scratch, wait_for};

fn cluster(format: &[&str]) -> Cluster {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, format);
    cluster
}

/// The limits of the volume's quotas.
fn quotas(cluster: &Cluster) -> Vec<i64> {
    let listed = cluster.run(&["quota", "list", &cluster.volume_url(VOLUME), "--json"]);
    let listed: Value = listed.success().json();
    let limits = listed
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["capacity"].as_i64().unwrap());
    limits.filter(|limit| *limit != 0).collect()
}

#[test]
fn an_expansion_raises_a_quota_that_is_below_the_usage() {
    let (cluster, controller) = (cluster(&[]), Controller::start());
    let admin = secrets(&cluster, &cluster.token_file);
    let volume = controller.create(creation("claim", 8 * MIB, &admin));
    let id = volume.unwrap().volume_id;
    with_files(&cluster, async |files| {
        let path = "/kubernetes/claim/data/file";
        files.write(path, vec![1; 3 << 20]).await.unwrap();
    });
    let url = cluster.volume_url(VOLUME);
    let lower = [
        "quota",
        "set",
        &url,
        "/kubernetes/claim",
        "--capacity",
        "1M",
    ];
    cluster.run(&lower).success();
    let expanded = controller.expand(&id, range(2 * MIB, 0), &admin);
    assert_eq!(
        (expanded.unwrap(), quotas(&cluster)),
        (2 * MIB, vec![2 * MIB])
    );
}

fn with_files<T>(cluster: &Cluster, work: impl AsyncFnOnce(&Volume) -> T) -> T {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let config = Config::new(Token::from_file(&cluster.token_file).unwrap());
        let volume = Volume::open(&cluster.volume_url(VOLUME), config)
            .await
            .unwrap();
        let result = work(&volume).await;
        volume.close().await.unwrap();
        result
    })
}

#[test]
fn the_controller_describes_itself_and_rejects_malformed_requests() {
    let controller = Controller::start();
    let service = &controller.service;
    let info = service.call(async |it| IdentityClient::new(it).get_plugin_info(Empty {}).await);
    assert_eq!(info.unwrap().name, "csi.heliofs");
    service
        .call(async |it| IdentityClient::new(it).probe(Empty {}).await)
        .unwrap();
    let plugin = service.call(async |it| {
        IdentityClient::new(it)
            .get_plugin_capabilities(Empty {})
            .await
    });
    assert_eq!(plugin.unwrap().capabilities.len(), 2);
    let own = service.call(async |it| {
        ControllerClient::new(it)
            .controller_get_capabilities(Empty {})
            .await
    });
    let numbers: Vec<_> = own
        .unwrap()
        .capabilities
        .iter()
        .map(|it| it.rpc.unwrap().r#type)
        .collect();
    assert_eq!(numbers, [1, 5, 7, 9]);

    let none = map(&[]);
    type Change = fn(&mut csi::CreateVolumeRequest);
    let cases: [(Change, &str); 11] = [
        (|it| it.name.clear(), "name is missing"),
        (
            |it| it.volume_capabilities.clear(),
            "capabilities are missing",
        ),
        (
            |it| it.volume_capabilities[0].access_mode = None,
            "access mode",
        ),
        (
            |it| it.volume_capabilities[0].access_type = Some(AccessType::Block(Empty {})),
            "block",
        ),
        (
            |it| it.volume_capabilities = vec![capability(&["noatime,subdir=/"], "")],
            "`subdir`",
        ),
        (|it| it.capacity_range = range(-1, 0), "negative"),
        (|it| it.capacity_range = range(2, 1), "limit"),
        (|it| it.parameters.clear(), "`volume`"),
        (
            |it| it.parameters.extend(map(&[("size", "1")])),
            "`size` is unknown",
        ),
        (
            |it| it.parameters.extend(map(&[("directory", "a/../b")])),
            "`directory`",
        ),
        (|_| {}, "Secret is missing"),
    ];
    for (change, message) in cases {
        let mut request = creation("claim", MIB, &none);
        change(&mut request);
        assert_fails(controller.create(request), Code::InvalidArgument, message);
    }
    let invalid = Code::InvalidArgument;
    assert_fails(controller.delete("", &none), invalid, "id is missing");
    assert_fails(
        controller.expand("", range(1, 0), &none),
        invalid,
        "id is missing",
    );
    assert_fails(
        controller.expand(VOLUME, None, &none),
        invalid,
        "capacity is missing",
    );
    assert_fails(
        controller.validate("", vec![capability(&[], "")], &none),
        invalid,
        "id is missing",
    );
    assert_fails(
        controller.validate(VOLUME, vec![], &none),
        invalid,
        "capabilities are missing",
    );
}

#[test]
fn creating_expanding_and_deleting_are_idempotent_and_capacity_is_a_quota() {
    let (cluster, controller) = (cluster(&[]), Controller::start());
    let admin = secrets(&cluster, &cluster.token_file);
    let volume = controller
        .create(creation("claim", 2 * MIB, &admin))
        .unwrap();
    let id = volume.volume_id.as_str();
    assert_eq!(
        (id, volume.capacity_bytes),
        ("photos/kubernetes/claim/data", 2 * MIB)
    );
    assert_eq!(
        controller.create(creation("claim", MIB, &admin)).unwrap(),
        volume
    );
    assert_fails(
        controller.create(creation("claim", 3 * MIB, &admin)),
        Code::AlreadyExists,
        "capacity",
    );
    let cloned = clone_of(id, creation("claim", 2 * MIB, &admin));
    assert_fails(controller.create(cloned), Code::AlreadyExists, "origin");
    assert_eq!(quotas(&cluster), [2 * MIB]);

    let valid = controller.validate(id, vec![capability(&["noatime"], "")], &admin);
    assert!(valid.unwrap().confirmed.is_some());
    let invalid = controller
        .validate(id, vec![capability(&["writeback"], "")], &admin)
        .unwrap();
    assert!(invalid.confirmed.is_none() && invalid.message.contains("writeback"));

    for wanted in [5 * MIB, 5 * MIB, MIB] {
        assert_eq!(
            controller.expand(id, range(wanted, 0), &admin).unwrap(),
            5 * MIB
        );
    }
    assert_fails(
        controller.expand(id, range(MIB, MIB), &admin),
        Code::OutOfRange,
        "shrink",
    );
    assert_eq!(quotas(&cluster), [5 * MIB]);

    for id in [id, id, "no-such-volume/a/data", "not an id"] {
        controller.delete(id, &admin).unwrap();
        let validated = controller.validate(id, vec![capability(&[], "")], &admin);
        assert_fails(validated, Code::NotFound, "");
        assert_fails(
            controller.expand(id, range(MIB, 0), &admin),
            Code::NotFound,
            "",
        );
    }
    assert!(quotas(&cluster).is_empty());
}

#[test]
fn a_clone_has_its_sources_files_and_a_quota_of_its_own_and_outlives_its_source() {
    let (cluster, controller) = (cluster(&["--trash-days", "1"]), Controller::start());
    let admin = secrets(&cluster, &cluster.token_file);
    let source = controller
        .create(creation("source", 2 * MIB, &admin))
        .unwrap()
        .volume_id;
    with_files(&cluster, async |files| {
        files
            .write("kubernetes/source/data/file", "content")
            .await
            .unwrap()
    });
    let clone =
        |source, bytes| controller.create(clone_of(source, creation("clone", bytes, &admin)));
    assert_fails(clone(&source, MIB), Code::OutOfRange, "at least");
    assert_fails(
        clone("photos/kubernetes/other/data", MIB),
        Code::NotFound,
        "does not exist",
    );
    for unknown in ["music", "music/a/data", "not an id"] {
        assert_fails(clone(unknown, MIB), Code::NotFound, "");
    }
    cluster.format_file("music", &[]);
    assert_fails(clone("music/a/data", MIB), Code::NotFound, "does not exist");
    assert_fails(
        clone("music", MIB),
        Code::InvalidArgument,
        "must be in the heliofs volume music",
    );
    let made = clone(&source, 3 * MIB).unwrap();
    assert!(made.content_source.is_some());
    controller.delete(&source, &admin).unwrap();
    assert_eq!(clone(&source, 3 * MIB).unwrap(), made);
    assert_eq!(quotas(&cluster), [3 * MIB]);
    with_files(&cluster, async |files| {
        assert_eq!(
            files.read("kubernetes/clone/data/file").await.unwrap(),
            "content"
        );
    });
    let url = cluster.volume_url(VOLUME);
    cluster
        .run(&["restore", &url, "/kubernetes/source", "--put-back"])
        .success();
    with_files(&cluster, async |files| {
        assert_eq!(
            files.read("kubernetes/source/data/file").await.unwrap(),
            "content"
        );
    });
    // The removal of its former quota may still be in progress.
    let expand = || controller.expand(&source, range(4 * MIB, 0), &admin).ok();
    wait_for("a new quota", Duration::from_secs(60), expand);
    assert_eq!(quotas(&cluster), [4 * MIB, 3 * MIB]);
}

#[test]
fn a_clone_whose_source_is_deleted_meanwhile_is_never_partial() {
    let (cluster, controller) = (cluster(&[]), Controller::start());
    let admin = secrets(&cluster, &cluster.token_file);
    // A chain of directories is copied one at a time, and its removal soon overtakes the copy.
    let deep = "d/".repeat(150);
    // The other controller stands for any removal that does not wait, such as `rmr`.
    for (name, deleter) in [("waits", &controller), ("overtakes", &Controller::start())] {
        let source = controller
            .create(creation("source", MIB, &admin))
            .unwrap()
            .volume_id;
        with_files(&cluster, async |files| {
            files
                .create_dir_all(format!("kubernetes/source/data/{deep}"))
                .await
                .unwrap();
        });
        let cloned = std::thread::scope(|scope| {
            let cloning =
                scope.spawn(|| controller.create(clone_of(&source, creation(name, MIB, &admin))));
            with_files(&cluster, async |files| {
                let outer = format!("kubernetes/{name}");
                while !cloning.is_finished()
                    && !files.metadata(&outer).await.is_ok_and(|it| it.len() > 0)
                {
                    tokio::task::yield_now().await;
                }
            });
            deleter.delete(&source, &admin).unwrap();
            cloning.join().unwrap()
        });
        assert!(cloned.is_ok() || name == "overtakes", "{cloned:?}");
        with_files(&cluster, async |files| {
            let last = files
                .metadata(format!("kubernetes/{name}/data/{deep}"))
                .await;
            assert_eq!(last.is_ok(), cloned.is_ok(), "{name}: {cloned:?}");
        });
    }
}

#[test]
fn no_name_or_id_reaches_the_root_or_the_data_of_others() {
    let (cluster, controller) = (cluster(&[]), Controller::start());
    let admin = secrets(&cluster, &cluster.token_file);
    controller.create(creation("claim", MIB, &admin)).unwrap();
    let kept = [
        "kubernetes/claim/data/inner/data/file",
        "kubernetes/manual/data/file",
    ];
    with_files(&cluster, async |files| {
        for file in kept {
            files
                .create_dir_all(file.trim_end_matches("/file"))
                .await
                .unwrap();
            files.write(file, "kept").await.unwrap();
        }
        files.symlink("claim", "kubernetes/link").await.unwrap();
    });
    for path in [
        "",
        "/kubernetes",
        "/kubernetes/claim",
        "/kubernetes/claim/data/inner/data",
        "/kubernetes/manual/data",
        "/kubernetes/link/data",
    ] {
        let (id, rejected) = (format!("{VOLUME}{path}"), Code::FailedPrecondition);
        assert_fails(controller.delete(&id, &admin), rejected, "");
        assert_fails(
            controller.expand(&id, range(9 * MIB, 0), &admin),
            rejected,
            "",
        );
        assert_fails(
            controller.create(clone_of(&id, creation("copy", 9 * MIB, &admin))),
            rejected,
            "",
        );
    }
    for path in [
        "kubernetes/claim/other",
        "kubernetes/x/../claim/data",
        "kubernetes/claim/data/..",
    ] {
        controller
            .delete(&format!("{VOLUME}/{path}"), &admin)
            .unwrap();
    }
    assert_fails(
        controller.create(creation("manual", MIB, &admin)),
        Code::AlreadyExists,
        "origin",
    );
    let mut nested = creation("inner", MIB, &admin);
    nested
        .parameters
        .extend(map(&[("directory", "kubernetes/claim/data/new")]));
    assert_fails(
        controller.create(nested),
        Code::InvalidArgument,
        "inside the volume `claim`",
    );
    for name in ["..", "../claim", "claim/data", &"x".repeat(128)] {
        let id = controller
            .create(creation(name, 0, &admin))
            .unwrap()
            .volume_id;
        assert!(
            id.starts_with("photos/kubernetes/_") && id.split('/').count() == 4,
            "{id}"
        );
        controller.delete(&id, &admin).unwrap();
    }
    with_files(&cluster, async |files| {
        for file in kept {
            assert_eq!(files.read(file).await.unwrap(), "kept");
        }
    });
    assert_eq!(quotas(&cluster), [MIB]);
}

#[test]
fn a_token_without_the_rights_is_rejected_leaves_nothing_behind_and_is_never_logged() {
    let (cluster, controller) = (cluster(&[]), Controller::start());
    let writer = secrets(&cluster, &token(&cluster, "writer", &[VOLUME]));
    let reader = secrets(
        &cluster,
        &token(&cluster, "reader", &[VOLUME, "--read-only"]),
    );
    let wrong = map(&[
        ("meta", &cluster.url()),
        ("token", "a-token-that-nobody-knows"),
    ]);
    for (secrets, message) in [
        (&writer, "admin token"),
        (&reader, "read-only"),
        (&wrong, "token"),
    ] {
        assert_fails(
            controller.create(creation("claim", MIB, secrets)),
            Code::PermissionDenied,
            message,
        );
        assert!(
            !controller
                .service
                .process
                .log()
                .contains(secrets["token"].trim())
        );
    }
    assert!(with_files(&cluster, async |files| files
        .metadata("kubernetes/claim")
        .await
        .is_err()));
    // A rejected token proves nothing about whether the volume exists.
    assert_fails(
        controller.delete("photos/kubernetes/claim/data", &wrong),
        Code::PermissionDenied,
        "",
    );
}

#[test]
fn a_snapshot_keeps_its_files_and_limits_and_restores_a_claim_after_its_source_is_deleted() {
    let (cluster, controller) = (cluster(&[]), Controller::start());
    let admin = secrets(&cluster, &cluster.token_file);
    let [source, other] = ["source", "other"].map(|name| {
        controller
            .create(creation(name, 2 * MIB, &admin))
            .unwrap()
            .volume_id
    });
    let write = |text: &'static str| {
        with_files(&cluster, async |files| {
            files
                .write("kubernetes/source/data/file", text)
                .await
                .unwrap()
        });
    };
    let take = |name: &str, source: &str| controller.snapshot(name, source, &admin);
    write("before");
    assert_fails(take("", &source), Code::InvalidArgument, "name is missing");
    assert_fails(take("daily", "photos/none/data"), Code::NotFound, "");
    assert_fails(
        take("daily", VOLUME),
        Code::FailedPrecondition,
        "did not provision",
    );
    let snapshot = take("daily", &source).unwrap();
    assert!(snapshot.ready_to_use && snapshot.creation_time.unwrap().seconds > 0);
    assert_eq!(
        (snapshot.size_bytes, &snapshot.source_volume_id),
        (2 * MIB, &source)
    );
    assert_fails(take("daily", &other), Code::AlreadyExists, "origin");
    write("after");
    controller.delete(&source, &admin).unwrap();

    // Neither call deletes what belongs to the other.
    let id = snapshot.snapshot_id.as_str();
    controller.delete(id, &admin).unwrap();
    controller.delete_snapshot(&other, &admin).unwrap();
    assert_eq!(take("daily", &source).unwrap(), snapshot);
    assert_eq!(quotas(&cluster), [2 * MIB]);

    let restore = |name: &str, bytes: i64| {
        let r#type = Some(Type::Snapshot(SnapshotSource {
            snapshot_id: id.to_owned(),
        }));
        controller.create(csi::CreateVolumeRequest {
            volume_content_source: Some(csi::VolumeContentSource { r#type }),
            ..creation(name, bytes, &admin)
        })
    };
    assert_fails(restore("restored", MIB), Code::OutOfRange, "at least");
    let restored = restore("restored", 3 * MIB).unwrap();
    for id in [id, id, "not an id"] {
        controller.delete_snapshot(id, &admin).unwrap();
    }
    assert_eq!(restore("restored", 3 * MIB).unwrap(), restored);
    assert_fails(restore("late", 3 * MIB), Code::NotFound, "does not exist");
    with_files(&cluster, async |files| {
        assert_eq!(
            files.read("kubernetes/restored/data/file").await.unwrap(),
            "before"
        );
    });
}

#[test]
fn the_collector_frees_the_objects_of_a_deleted_claim_without_a_mount() {
    let (cluster, controller) = (cluster(&["--deletion-grace", "0s"]), Controller::start());
    let admin = secrets(&cluster, &cluster.token_file);
    let claim = controller
        .create(creation("claim", 2 * MIB, &admin))
        .unwrap();
    with_files(&cluster, async |files| {
        files
            .write("kubernetes/claim/data/file", noise(1 << 20, 1))
            .await
            .unwrap();
    });
    controller.delete(&claim.volume_id, &admin).unwrap();
    let url = cluster.volume_url(VOLUME);
    let is_empty = || cluster.run(&["gc", &url, "--json"]).success().json()["objects"] == 0;
    assert!(!is_empty());

    let directory = scratch();
    let log = directory.path().join("collector.log");
    let collector = Process::start("collector", &log, Path::new(HELIOFS), |command| {
        command
            .args(["csi", "collector", "--volume", VOLUME, "--credentials-dir"])
            .arg(directory.path());
    });
    collector.wait_for_line("cannot open the volume yet");
    for (key, value) in secrets(&cluster, &token(&cluster, "nodes", &[VOLUME])) {
        std::fs::write(directory.path().join(key), value).unwrap();
    }
    collector.wait_for_line("collecting garbage");
    wait_for("an empty bucket", Duration::from_secs(120), || {
        is_empty().then_some(())
    });
}
