//! The bucket alone is enough to recover a cluster.

use std::fs;

use super::*;
use crate::support::data::contains;
use crate::support::mirror::tree;
use crate::support::s3::SECRET_KEY;
use crate::support::token::{keep, token};
use crate::support::{Load, S3, noise};

pub(super) fn recover(cluster: &Cluster, bucket: &str, more: &[&str]) -> Ran {
    cluster.run(&[&["backup", "recover", &cluster.url(), bucket], more].concat())
}

#[test]
#[ignore = "needs root and FUSE"]
fn one_command_restores_the_volumes_tokens_quotas_and_proxy_groups_and_mounts_reconnect() {
    let mut cluster = Cluster::start();
    let (url, bucket) = (cluster.volume_url(VOLUME), bucket(&cluster));
    let said = cluster
        .run(&["format", &url, "--bucket", &bucket])
        .success()
        .out;
    assert!(
        said.contains("is backed up") && said.contains("--no-backup"),
        "{said}"
    );
    cluster.format_file("second", &[BACKUP, "--trash-days", "3"]);
    let shards = format!("{bucket}-%d");
    cluster
        .run(&[
            "format",
            &cluster.volume_url("sharded"),
            "--bucket",
            &shards,
            "--shards",
            "2",
        ])
        .success();
    cluster.format_file("without", &["--no-backup"]);
    let limited = token(&cluster, "app", &[VOLUME]);
    let revoked = token(&cluster, "former", &[VOLUME]);
    let admin = token(&cluster, "operator", &["--for", "admin"]);
    cluster
        .admin("create proxy-group --code near --addresses 127.0.0.1:1")
        .success();
    cluster
        .admin("create volume-proxy-group --volume second --proxy-group near")
        .success();
    let mount = Mount::with_token(&cluster, VOLUME, &limited, &[]);
    fs::create_dir(mount.join("work")).unwrap();
    cluster
        .run(&["quota", "set", &url, "/work", "--inodes", "100000"])
        .success();
    let load = Load::light(&mount.join("work"), 2);
    load.wait_for_more(40, WITHIN);
    let acknowledged = load.stop();
    cluster.admin("delete token former").success();
    mark(&cluster, "last");
    let list = |cluster: &Cluster| {
        let quotas = cluster
            .run(&["quota", "list", &url, "--json"])
            .success()
            .json();
        let groups = cluster
            .admin("list volume-proxy-group --json")
            .success()
            .json();
        (quotas, groups.as_array().unwrap().len())
    };
    let (before, files) = (list(&cluster), tree(&mount.path));

    cluster.wipe();
    let done = recover(&cluster, &bucket, &[&shards, "--json"])
        .success()
        .json();
    let recovered = done["recovered"].as_array().unwrap();
    let names: Vec<_> = recovered.iter().map(|it| &it["volume"]).collect();
    assert_eq!(names, [VOLUME, "second", "sharded"], "{done}");
    assert!(recovered[0]["time"].as_str().unwrap().ends_with('Z'));
    assert_eq!(list(&cluster), before);
    assert_eq!(cluster.volume("sharded")["bucket"], shards);
    assert_eq!(cluster.volume("second")["trash_days"], 3);
    for (file, code) in [(&limited, 0), (&admin, 0), (&revoked, 1)] {
        let ran = cluster.run(&["config", &url, "--token-file", file.to_str().unwrap()]);
        assert_eq!(ran.code, code, "{file:?}: {}", ran.err);
    }
    // The mount has run throughout.
    wait_for("a write", WITHIN, || {
        fs::create_dir(mount.join("after")).ok()
    });
    store(&mount.join("after/file"), &noise(100_000, 1));
    let fresh = cluster.mount(VOLUME);
    acknowledged.verify(&fresh.join("work"));
    assert_eq!(
        fs::read(fresh.join("after/file")).unwrap(),
        noise(100_000, 1)
    );
    cluster.run(&["fsck", &url, "--level", "data"]).success();
    let again = recover(&cluster, &bucket, &["--json"]).success().json();
    assert_eq!(again["present"].as_array().unwrap().len(), 2, "{again}");

    // The backup goes on, keeps its earlier moments, and survives a second loss.
    mark(&cluster, "after");
    backup(&cluster, "verify", &[]).success();
    assert_eq!(tree(&mount_at(&cluster, "last").path), files);
    cluster.wipe();
    recover(&cluster, &bucket, &[]).success();
    assert!(cluster.mount(VOLUME).join("after/file").exists());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_live_volume_is_not_taken_over_and_an_earlier_moment_can_be_chosen() {
    crate::support::always_upload();
    let (mut lost, new) = (one_node(), one_node());
    lost.format_file(VOLUME, &[BACKUP]);
    let (bucket, mount) = (bucket(&lost), lost.mount(VOLUME));
    store(&mount.join("good"), &noise(100_000, 1));
    mark(&lost, "good");
    fs::remove_file(mount.join("good")).unwrap();
    store(&mount.join("bad"), &noise(100_000, 2));
    mark(&lost, "bad");
    mount.unmount();
    recover(&new, &bucket, &[]).failure(1, "the volume is in use at");
    recover(&new, &format!("{bucket}/{VOLUME}"), &[]).failure(1, "no backup in that bucket");

    let url = new.volume_url(VOLUME);
    recover(&new, &bucket, &["--drill"]).success();
    new.run(&["fsck", &url]).success();
    recover(&new, &bucket, &[]).failure(1, "has a read-only copy");
    new.run(&["destroy", &url, "--yes"]).success();
    backup(&lost, "verify", &[]).success();

    lost.kill_node(0);
    let other = new.directory.join("other");
    keep(&other, "another-secret-that-was-never-an-admins");
    let without = ["--source-token-file", other.to_str().unwrap()];
    recover(&new, &bucket, &without).failure(1, "does not unlock");
    let flags = [&without[..], &["--without-tokens", "--at", "good"]].concat();
    recover(&new, &bucket, &flags).success();
    new.run(&["gc", &url, "--delete"]).success();
    let mount = new.mount(VOLUME);
    assert_eq!(fs::read(mount.join("good")).unwrap(), noise(100_000, 1));
    assert!(!mount.join("bad").exists());
    // The discarded history stays restorable, and its ids are not given out again.
    store(&mount.join("new"), &noise(100_000, 3));
    assert_eq!(
        fs::read(mount_at(&new, "bad").join("bad")).unwrap(),
        noise(100_000, 2)
    );

    // The lost cluster comes back, and must leave the backup and the objects alone.
    lost.start_node(0);
    lineage::wait_read_only(&lost, "another cluster has continued the volume in epoch 3");
    mark(&new, "new");
    backup(&new, "verify", &[]).success();
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn an_encrypted_volume_on_s3_is_recovered_and_its_backup_shows_no_secret() {
    let (mut cluster, s3) = (one_node(), S3::start());
    let passphrase = cluster.directory.join("passphrase");
    keep(&passphrase, "correct horse");
    let key = ["--passphrase-file", passphrase.to_str().unwrap()];
    cluster.format_s3(VOLUME, &s3, &[&[BACKUP, "--encrypt"], &key[..]].concat());
    // A directory, so that the test can read the files.
    let separate = cluster.directory.join("backups").display().to_string();
    backup(&cluster, "create", &["--bucket", &separate]).success();
    let limited = token(&cluster, "the-name-of-a-token", &[VOLUME]);
    let mount = Mount::of(&cluster, VOLUME, &key);
    store(
        &mount.join("merger-plans.txt"),
        b"quick zephyrs blow, vexing daft Jim",
    );
    std::os::unix::fs::symlink("a-telling-link-target", mount.join("link")).unwrap();
    mark(&cluster, "last");
    let files = tree(&mount.path);
    mount.unmount();

    let tokens = [&limited, &cluster.token_file].map(|it| fs::read_to_string(it).unwrap());
    let secrets = [
        "merger-plans",
        "zephyrs",
        "telling-link",
        "name-of-a-token",
        SECRET_KEY,
    ];
    for file in backup_files(&separate) {
        for secret in secrets.into_iter().chain(tokens.iter().map(|it| it.trim())) {
            assert!(!reveals(&file, secret), "{file:?} reveals {secret}");
        }
    }
    backup(&cluster, "verify", &[]).failure(2, "no passphrase");
    backup(&cluster, "verify", &key).success();
    let url = cluster.volume_url(VOLUME);
    cluster
        .run(&["destroy", &url, "--yes"])
        .failure(1, "needs the objects");

    // The credentials of the data bucket come from the backup.
    cluster.wipe();
    let flags = ["backup", "recover", &cluster.url(), &s3.bucket_url(VOLUME)];
    let abandoned = cluster.run_with(&flags, |command| s3.keys(command));
    abandoned.failure(1, &format!("the backup has moved to {separate}"));
    recover(&cluster, &separate, &[]).failure(2, "no passphrase");
    recover(&cluster, &separate, &key).success();
    assert_eq!(tree(&Mount::of(&cluster, VOLUME, &key).path), files);
    mark(&cluster, "after");
    assert_eq!(status(&cluster)["bucket"], separate);
    backup(&cluster, "verify", &key).success();
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn the_backup_of_a_plain_volume_has_names_but_no_credential() {
    let (cluster, s3) = (one_node(), S3::start());
    cluster.format_s3(VOLUME, &s3, &[BACKUP]);
    let separate = cluster.directory.join("backups").display().to_string();
    backup(&cluster, "create", &["--bucket", &separate]).success();
    store(&cluster.mount(VOLUME).join("merger-plans.txt"), b"x");
    mark(&cluster, "last");
    let has = |text: &str| backup_files(&separate).iter().any(|it| reveals(it, text));
    // This proves that the search looks inside the compressed pieces.
    assert!(has("merger-plans"));
    assert!(!has(SECRET_KEY) && !has(fs::read_to_string(&cluster.token_file).unwrap().trim()));
}

#[test]
fn new_nodes_at_the_old_addresses_can_have_another_token() {
    let mut cluster = one_node();
    cluster.format_file(VOLUME, &[BACKUP]);
    let old = cluster.directory.join("old");
    fs::copy(&cluster.token_file, &old).unwrap();
    cluster.kill_node(0);
    keep(
        &cluster.token_file,
        "the-token-of-the-new-cluster-0123456789",
    );
    cluster.wipe();
    recover(&cluster, &bucket(&cluster), &[]).failure(1, "does not unlock");
    let flags = ["--source-token-file", old.to_str().unwrap()];
    recover(&cluster, &bucket(&cluster), &flags).success();
    mark(&cluster, "after");
}

/// Whether the file has the text, directly or in one of its zstd frames.
fn reveals(file: &Path, text: &str) -> bool {
    use std::io::Read;
    let bytes = fs::read(file).unwrap_or_default();
    let has = |bytes: &[u8]| contains(bytes, text.as_bytes());
    let mut frames =
        (0..bytes.len()).filter(|at| bytes[*at..].starts_with(&[0x28, 0xb5, 0x2f, 0xfd]));
    has(&bytes)
        || frames.any(|at| {
            let mut plain = Vec::new();
            let frame = zstd::Decoder::new(&bytes[at..]).unwrap();
            frame.single_frame().read_to_end(&mut plain).is_ok() && has(&plain)
        })
}

#[test]
fn volumes_return_to_their_meta_stores_whichever_of_them_were_lost() {
    let (mut first, mut second) = (one_node(), one_node());
    let address = second.nodes[0].address();
    first
        .admin(&format!(
            "create meta-store --code second --addresses {address}"
        ))
        .success();
    first.format_file(VOLUME, &[BACKUP]);
    let (bucket, far) = (bucket(&first), ["far-1", "far-2"]);
    for name in far {
        first.format_file(name, &[BACKUP, "--meta-store", "second"]);
    }
    let kept = token(&first, "kept", &["far-2"]);
    let accepts = |cluster: &Cluster, file: &Path| {
        let (url, file) = (cluster.volume_url("far-2"), file.to_str().unwrap());
        cluster.run(&["config", &url, "--token-file", file]).code == 0
    };
    for (round, lost) in [[true, true], [true, false], [false, true]]
        .into_iter()
        .enumerate()
    {
        let name = format!("round-{round}");
        let revoked = token(&first, &name, &["far-2"]);
        for volume in [VOLUME, far[0], far[1]] {
            first
                .run(&["backup", "mark", &first.volume_url(volume), &name])
                .success();
        }
        for (cluster, _) in [&mut first, &mut second]
            .into_iter()
            .zip(lost)
            .filter(|it| it.1)
        {
            cluster.wipe();
        }
        if lost[1] {
            let alone = ["backup", "recover", &second.volume_url("far-1"), &bucket];
            second
                .run(&alone)
                .failure(1, "belongs in the meta store `second`");
        }
        recover(&first, &bucket, &[]).success();
        assert_eq!(second.status()["volumes"].as_array().unwrap().len(), 2);
        let all = first
            .run(&["backup", "status", &first.url(), "--json"])
            .success();
        assert_eq!(all.json().as_array().unwrap().len(), 3);
        assert!(
            accepts(&first, &kept) && accepts(&second, &revoked),
            "{lost:?}"
        );
        first.admin(&format!("delete token {name}")).success();
        assert!(!accepts(&second, &revoked), "{lost:?}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn small_writes_are_recovered_from_before_and_after_their_move() {
    let mut cluster = one_node();
    cluster.format_file(
        VOLUME,
        &["--deletion-grace", "0s", "--backup-retention", "1h"],
    );
    let (url, bucket) = (cluster.volume_url(VOLUME), bucket(&cluster));
    let (mount, data) = (cluster.mount(VOLUME), noise(20_000, 1));
    for name in ["stays", "removed"] {
        store(&mount.join(name), &data);
    }
    mark(&cluster, "inline");
    cluster.run(&["compact", &url]).success();
    mark(&cluster, "moved");
    fs::remove_file(mount.join("removed")).unwrap();
    mount.unmount();
    cluster
        .run(&["compact", &url, "--live-percent", "99"])
        .success();
    cluster.run(&["gc", &url, "--delete"]).success();
    mark(&cluster, "last");

    cluster.wipe();
    recover(&cluster, &bucket, &[]).success();
    assert!(fs::read(cluster.mount(VOLUME).join("stays")).unwrap() == data);
    for at in ["inline", "moved"] {
        assert!(
            fs::read(mount_at(&cluster, at).join("removed")).unwrap() == data,
            "{at}"
        );
    }
}
