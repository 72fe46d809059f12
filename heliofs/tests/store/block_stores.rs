//! Buckets that the cluster knows by name: volumes are made in them, and follow when their keys change.

use crate::support;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use support::odd_s3::{Habit, OddS3};
use support::{Cluster, Mount, Ran, wait_for};

fn admin(cluster: &Cluster, arguments: &[&str]) -> Ran {
    let url = cluster.url();
    let arguments = [&["admin"], &arguments[..2], &[&url], &arguments[2..]].concat();
    cluster.run_with(&arguments, |command| {
        command.env("ACCESS_KEY", "first");
        command.env("SECRET_KEY", "secret");
    })
}

fn keys_file(cluster: &Cluster, access_key: &str) -> PathBuf {
    let path = cluster.directory.join(access_key);
    fs::write(&path, format!("{access_key}\r\nsecret\r\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    path
}

fn store(mount: &Mount, name: &str) -> std::io::Result<()> {
    let mut file = File::create(mount.join(name))?;
    file.write_all(&[7; 100_000])?;
    file.sync_all()
}

#[test]
#[ignore = "needs root and FUSE"]
fn volumes_of_a_block_store_and_their_mounts_follow_its_keys_and_address() {
    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let s3 = OddS3::start(&[Habit::Keys("first".to_owned())]);
    let bucket = s3.url("b");
    let new = ["create", "block-store", "--code", "paris", "--bucket"];
    let in_region = ["--storage", "s3", "--region-code", "near"];
    let create = [&new[..], &[&bucket], &in_region].concat();
    admin(&cluster, &create).failure(1, "there is no region `near`");
    admin(&cluster, &["create", "region", "--code", "near"]).success();
    let third = keys_file(&cluster, "third");
    let wrong = [&create[..], &["--keys-file", third.to_str().unwrap()]].concat();
    admin(&cluster, &wrong).failure(1, "InvalidAccessKeyId");
    // Keys that open only the prefixes of volumes will do, and get no object elsewhere.
    s3.set(&[Habit::Keys("first".to_owned()), Habit::NoListing]);
    admin(&cluster, &create).success();
    assert!(s3.keys("").is_empty());
    s3.set(&[Habit::Keys("first".to_owned())]);

    let url = cluster.url();
    let format =
        |name: &str, store: &str| cluster.run(&["format", &url, name, "--block-store", store]);
    format("photos", "london").failure(1, "there is no block-store `london`");
    format("photos", "paris").success();
    assert_eq!(cluster.volume("photos")["bucket"], bucket.as_str());
    format("music", "paris").success();
    format("solo", "paris").success();
    cluster.format_file("apart", &[]);
    let mount = cluster.mount("photos");
    store(&mount, "before").unwrap();

    let shown = admin(&cluster, &["show", "block-store", "paris", "--json"]).success();
    assert!(!shown.out.contains("secret"), "{}", shown.out);
    assert_eq!(
        shown.json()["volumes"],
        serde_json::json!(["photos", "music", "solo"])
    );
    let delete = ["delete", "block-store", "paris"];
    admin(&cluster, &delete).failure(1, "in use by the volumes `photos`, `music`, `solo`");
    admin(&cluster, &["delete", "region", "near"]).failure(1, "in use by the block-store `paris`");

    let token = ["create", "token", "photos"];
    let token = admin(&cluster, &token).success().out;
    for more in [&["list", "block-store"][..], &delete, &create] {
        let more = [&["admin"], &more[..2], &[&url], &more[2..]].concat();
        let ran = cluster.run_with(&more, |command| {
            command.env_remove("HELIOFS_TOKEN_FILE");
            command.env("HELIOFS_TOKEN", token.trim());
            command.env("ACCESS_KEY", "first");
            command.env("SECRET_KEY", "secret");
        });
        ran.failure(1, "requires an admin token");
    }

    // What does not open the bucket, or is another one, changes nothing.
    let update = ["update", "block-store", "paris"];
    let with_keys = |access_key: &str| {
        let file = keys_file(&cluster, access_key);
        admin(
            &cluster,
            &[&update[..], &["--keys-file", file.to_str().unwrap()]].concat(),
        )
    };
    with_keys("third").failure(1, "InvalidAccessKeyId");
    admin(
        &cluster,
        &[&update[..], &["--bucket", &s3.url("c")]].concat(),
    )
    .failure(1, "is not the bucket that the objects of `photos` are in");
    store(&mount, "still").unwrap();

    s3.set(&[Habit::Keys("second".to_owned())]);
    // One that has got keys of its own keeps them, also when the block store's are the same later.
    let solo = cluster.volume_url("solo");
    let own = cluster.run(&[
        "config",
        &solo,
        "--access-key",
        "second",
        "--secret-key",
        "secret",
        "--json",
    ]);
    assert!(own.success().json()["block_store"].is_null());
    with_keys("second").success();
    wait_for("the new key's use", Duration::from_secs(90), || {
        store(&mount, "after").ok()
    });
    let address = bucket.replace("127.0.0.1", "localhost");
    admin(&cluster, &[&update[..], &["--bucket", &address]].concat()).success();
    assert_eq!(cluster.volume("music")["bucket"], address.as_str());
    assert_eq!(cluster.volume("solo")["bucket"], bucket.as_str());
    mount.unmount();
    let again = cluster.mount("photos");
    assert_eq!(fs::read(again.join("before")).unwrap(), vec![7; 100_000]);
    again.unmount();

    // One that moves by itself stays where it is from then on.
    let music = cluster.volume_url("music");
    let folder = s3.url("d");
    let moved = cluster.run(&["config", &music, "--bucket", &folder, "--json"]);
    assert!(moved.success().json()["block_store"].is_null());
    admin(&cluster, &delete).failure(1, "in use by the volumes `photos`:");
    cluster
        .run(&["destroy", &cluster.volume_url("photos"), "--yes"])
        .success();
    admin(&cluster, &delete).success();
    assert_eq!(cluster.volume("music")["bucket"], folder.as_str());
}

#[test]
#[ignore = "needs root and FUSE"]
fn block_stores_outlive_restarts_and_come_with_a_snapshot() {
    let settings = support::scratch();
    let file = settings.path().join("meta.toml");
    fs::write(&file, "[log]\nentries_min = 10\nentries_max = 50\n").unwrap();
    let flags = ["--config", file.to_str().unwrap()];
    let mut cluster = Cluster::with_dirs(3, |_, _| None, &flags);
    let older = cluster.follower();
    cluster.stop_node(older);
    let folder = cluster.directory.join("objects");
    let folder = folder.to_str().unwrap().to_owned();
    let create = [
        "create",
        "block-store",
        "--code",
        "disk",
        "--bucket",
        &folder,
    ];
    admin(&cluster, &create).failure(1, "does not respond");
    let flags = cluster.flags.clone();
    cluster
        .flags
        .extend(["--pretend-core-level", "6"].map(str::to_owned));
    cluster.start_node(older);
    admin(&cluster, &create).failure(1, "upgrade all metadata nodes first");
    cluster.stop_node(older);
    cluster.flags = flags;
    cluster.start_node(older);
    admin(&cluster, &create).success();

    cluster.stop_node(older);
    let url = cluster.url();
    cluster
        .run(&["format", &url, "photos", "--block-store", "disk"])
        .success();
    let mount = cluster.mount("photos");
    for number in 0..100 {
        store(&mount, &format!("file-{number}")).unwrap();
    }
    cluster.wait_for_trimmed(30);
    cluster.start_node(older);
    cluster.assert_replicas_equal("photos");
    let process = cluster.nodes[older].process.as_ref().unwrap();
    process.wait_for_line("installed a snapshot");
    // It leads, and refuses by what it was sent.
    let (id, first) = (cluster.nodes[older].id.to_string(), cluster.url());
    cluster.run(&["raft", "transfer", &first, &id]).success();
    for node in 0..3 {
        cluster.stop_node(node);
        cluster.start_node(node);
        admin(&cluster, &["delete", "block-store", "disk"])
            .failure(1, "in use by the volumes `photos`");
    }
    mount.unmount();
}
