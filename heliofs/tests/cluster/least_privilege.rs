//! Replication tokens, tokens that are valid in two regions, and read-only bucket credentials.

use std::fs;
use std::path::Path;

use heliofs_proto::v1;
use meta_client::Token;

use crate::cluster::seal::holds;
use crate::support::mirror::{self, catch_up};
use crate::support::s3::{ACCESS_KEY, SECRET_KEY};
use crate::support::token::{keep, token};
use crate::support::{Cluster, Mount, Ran, S3, noise, scratch};

const READER: &str = "--read-only-access-key test-reader --read-only-secret-key-file reader.key";

/// Runs a command line in the cluster's directory. `META` stands for the cluster's URL.
pub(crate) fn run(cluster: &Cluster, line: &str) -> Ran {
    let line = line.replace("META", &cluster.url());
    cluster.run_with(&line.split_whitespace().collect::<Vec<_>>(), |command| {
        command
            .current_dir(&cluster.directory)
            .env("ACCESS_KEY", ACCESS_KEY)
            .env("SECRET_KEY", SECRET_KEY);
    })
}

pub(crate) fn client(cluster: &Cluster, token: &Path) -> meta_client::Cluster {
    meta_client::Cluster::from_url(
        &cluster.url().parse().unwrap(),
        Token::from_file(token).unwrap(),
    )
}

fn run_as(cluster: &Cluster, token: &Path, line: &str) -> Ran {
    run(cluster, &format!("{line} --token-file {}", token.display()))
}

fn one_node(flags: &[&str]) -> Cluster {
    Cluster::with_dirs(1, |_, _| None, flags)
}

fn mirror_with(source: &Cluster, token: &Path) -> Cluster {
    one_node(&[
        "--mirror-of",
        &source.url(),
        "--mirror-token-file",
        token.to_str().unwrap(),
    ])
}

fn store(mount: &Mount, name: &str) {
    fs::write(mount.join(name), noise(100_000, 1)).unwrap();
    fs::File::open(mount.join(name))
        .unwrap()
        .sync_all()
        .unwrap();
}

fn slot(name: &str, cluster_id: u32) -> v1::CreateSlotRequest {
    v1::CreateSlotRequest {
        volume: "photos".to_owned(),
        mirror: name.to_owned(),
        cluster_id,
        reset: true,
        ..Default::default()
    }
}

fn report(volume: u32, name: &str, cluster_id: u32) -> v1::SlotReport {
    v1::SlotReport {
        volume,
        name: name.to_owned(),
        cluster_id,
        ..Default::default()
    }
}

#[tokio::test]
async fn a_replication_token_changes_nothing_but_its_own_slot() {
    let source = one_node(&[]);
    source.format_file("photos", &[]);
    source.format_file("other", &[]);
    let file = token(&source, "west", &["photos", "--for", "replication"]);
    for command in [
        "config META/photos --trash-days 1",
        "admin create token META --for admin",
        "admin list token META",
        "info META/photos /",
    ] {
        run_as(&source, &file, command).failure(1, "token");
    }
    run_as(&source, &file, "config META/other").failure(1, "no volume");
    run(&source, "dump META/photos dump --hold backup").success();

    let (west, admin) = (client(&source, &file), client(&source, &source.token_file));
    let id = admin.create_slot(slot("east", 1)).await.unwrap().volume;
    west.destroy_volume(id.into()).await.unwrap_err();
    west.create_slot(slot("west", 2)).await.unwrap();
    west.report_slot(report(id, "west", 2)).await.unwrap();
    for (name, cluster_id) in [("east", 2), ("backup", 2), ("backup", 0)] {
        west.create_slot(slot(name, cluster_id)).await.unwrap_err();
        west.report_slot(report(id, name, cluster_id))
            .await
            .unwrap_err();
    }
    let greedy = v1::CreateSlotRequest {
        log_bytes_max: 1 << 40,
        ..slot("west", 2)
    };
    west.create_slot(greedy.clone()).await.unwrap_err();
    admin.create_slot(greedy.clone()).await.unwrap();
    west.create_slot(greedy).await.unwrap();

    admin.destroy_volume(id.into()).await.unwrap();
    source.admin("show token west").failure(1, "no token");
}

#[test]
fn a_replication_token_reaches_its_volume_in_a_second_meta_store() {
    let (first, second) = (one_node(&[]), one_node(&[]));
    let address = second.nodes[0].address();
    first
        .admin(&format!(
            "create meta-store --code second --addresses {address}"
        ))
        .success();
    first.format_file("near", &[]);
    first.format_file("far", &["--meta-store", "second"]);
    let [near, far] = ["near", "far"].map(|it| token(&first, it, &[it, "--for", "replication"]));
    run_as(&second, &near, "config META/far").failure(1, "token");
    run_as(&first, &far, "config META/near").failure(1, "no volume");
    catch_up(&first, &mirror_with(&first, &far), "far");
}

#[test]
#[ignore = "needs root and FUSE"]
fn tokens_registered_at_a_mirror_work_before_and_after_its_promotion() {
    let source = one_node(&[]);
    source.format_file("photos", &[]);
    source.format_file("other", &[]);
    let kinds = [
        "--for replication",
        "photos",
        "photos --directory /ann",
        "photos --read-only",
        "--for admin",
        "--for proxy",
        "--for metrics",
    ];
    let made = kinds.map(|kind| {
        source
            .admin(&format!("create token {kind} --json"))
            .success()
            .json()
    });
    let files = made.each_ref().map(|made| {
        let file = source.directory.join(made["name"].as_str().unwrap());
        keep(
            &file,
            &format!("\u{feff}{}\r\n", made["token"].as_str().unwrap()),
        );
        file
    });
    let [replication, writer, ann, reader, ..] = &files;
    let mirror = mirror_with(&source, replication);
    catch_up(&source, &mirror, "other");
    catch_up(&source, &mirror, "photos");
    for ((kind, made), file) in kinds.iter().zip(&made).zip(&files) {
        let register = format!("create token {kind} --secret-file {}", file.display());
        let registered = mirror.admin(&format!("{register} --json")).success().json();
        // The name and the secret key are a gateway's credentials.
        for field in ["name", "secret_key", "for", "volume", "directory"] {
            assert_eq!(registered[field], made[field]);
        }
        mirror
            .admin(&format!("{register} --name again"))
            .failure(1, "already registered");
    }
    mirror
        .admin("create token photos --directory /bob")
        .failure(1, "at the source first");
    mirror.admin("show token cluster-secret").success();
    for file in [writer, ann, reader] {
        let position = run_as(&source, file, "mirror token META/photos")
            .success()
            .out;
        run_as(
            &mirror,
            file,
            &format!("mirror wait META/photos {position}"),
        )
        .success();
        run_as(&mirror, file, "mirror wait META/other 0:0").failure(1, "no volume");
    }
    run_as(&mirror, replication, "mirror verify META/photos").success();
    run(&mirror, "mirror promote META/photos").success();
    store(&Mount::with_token(&mirror, "photos", ann, &[]), "file");
    for file in [writer, reader] {
        let ran = run_as(&mirror, file, "quota set META/photos --uid 7 --inodes 5");
        assert!(!ran.failure(1, "admin token").err.contains("root"));
    }
}

/// Everything that a volume token is told about the volume.
async fn told(cluster: &Cluster, token: &Path) -> String {
    let client = client(cluster, token);
    let options = meta_client::SessionOptions {
        volume: "photos".to_owned(),
        short_lived: true,
        ..Default::default()
    };
    let session = meta_client::Session::attach(client.clone(), options)
        .await
        .unwrap();
    let answers = (
        session.welcome(),
        client.get_volume("photos").await.unwrap(),
        client.list_volumes().await.unwrap(),
    );
    let told = format!("{answers:?}");
    session.detach().await;
    told
}

#[track_caller]
fn assert_only_reads(told: &str) {
    assert!(
        told.contains("test-reader-key") && !told.contains(SECRET_KEY),
        "{told}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, FUSE and SeaweedFS"]
async fn readers_and_mirrors_never_get_credentials_that_write() {
    crate::support::always_upload();
    let (s3, source) = (S3::start(), one_node(&[]));
    let (bucket, fence) = (s3.bucket_url("photos"), s3.bucket_url("fence"));
    keep(&source.directory.join("reader.key"), "test-reader-key\n");
    run(
        &source,
        &format!(
            "format META/photos --storage s3 --bucket {bucket} --fence-store {fence} {READER}"
        ),
    )
    .success();
    keep(&source.directory.join("reader.key"), "wrong");
    run(&source, &format!("config META/photos {READER}")).failure(1, "cannot read the bucket");
    // A client of an earlier release sends the storage back without the new field.
    let admin = client(&source, &source.token_file);
    let storage = admin.get_volume("photos").await.unwrap().storage;
    let update = v1::UpdateVolumeRequest {
        name: "photos".to_owned(),
        storage: storage.map(|it| v1::StorageConfig {
            read_only_credentials: None,
            ..it
        }),
        ..Default::default()
    };
    let id = admin.update_volume(update).await.unwrap().id;
    assert!(!format!("{:?}", admin.list_volumes().await.unwrap()).contains("test-reader-key"));

    let writer = Mount::with_token(
        &source,
        "photos",
        &token(&source, "writer", &["photos"]),
        &[],
    );
    store(&writer, "file");
    writer.unmount();
    let reader = token(&source, "reader", &["photos", "--read-only"]);
    assert_only_reads(&told(&source, &reader).await);
    let replication = token(&source, "west", &["--for", "replication"]);
    let west = client(&source, &replication);
    let answers = (
        west.get_volume("photos").await.unwrap(),
        west.copy_volume("photos")
            .await
            .unwrap()
            .next()
            .await
            .unwrap(),
        west.create_slot(slot("probe", 1)).await.unwrap(),
        west.report_slot(report(id, "probe", 1)).await.unwrap(),
    );
    assert_only_reads(&format!("{answers:?}"));

    // A mirror keeps only the read-only credentials even if its token could get the others.
    let trusted = mirror::mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &trusted, "photos");
    assert_only_reads(&told(&trusted, &token(&trusted, "writer", &["photos"])).await);

    let mirror = mirror_with(&source, &replication);
    catch_up(&source, &mirror, "photos");
    assert_only_reads(&told(&mirror, &mirror.token_file).await);
    let reader = token(&mirror, "reader", &["photos", "--read-only"]);
    let mount = Mount::with_token(&mirror, "photos", &reader, &[]);
    assert!(fs::read(mount.join("file")).unwrap() == noise(100_000, 1));
    mount.unmount();

    run(&mirror, "mirror promote META/photos").success();
    store(&mirror.mount("photos"), "later");
    assert_only_reads(&told(&mirror, &reader).await);
    run(&mirror, "config META/photos --read-only-access-key none").success();
    assert!(told(&mirror, &reader).await.contains(SECRET_KEY));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, FUSE and SeaweedFS"]
async fn sealed_read_only_credentials_survive_a_restart_and_a_forced_promotion() {
    crate::support::always_upload();
    let (s3, files) = (S3::start(), scratch());
    let seal = files.path().join("seal");
    keep(&seal, "5d41402abc4b2a76b9719d911017c592");
    let mut source = one_node(&["--seal-key-file", seal.to_str().unwrap()]);
    source.format_s3(
        "photos",
        &s3,
        &[
            "--fence-store",
            &s3.bucket_url("fence"),
            "--fence-lease",
            "2s",
        ],
    );
    keep(&source.directory.join("reader.key"), "test-reader-key");
    run(&source, &format!("config META/photos {READER}")).success();
    let replication = token(&source, "west", &["photos", "--for", "replication"]);
    source.stop_node(0);
    assert!(!holds(&source.nodes[0].data_dir, b"test-reader"));
    source.start_node(0);
    let mirror = mirror_with(&source, &replication);
    catch_up(&source, &mirror, "photos");
    source.kill_node(0);

    run(&mirror, "mirror promote META/photos --force").success();
    store(&mirror.mount("photos"), "file");
    let reader = token(&mirror, "reader", &["photos", "--read-only"]);
    assert_only_reads(&told(&mirror, &reader).await);
}
