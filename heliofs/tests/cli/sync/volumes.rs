//! `heliofs sync` with `helio://` addresses.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use super::{counts, files, keys, text, write};
use crate::gateway::served::Gateway;
use crate::support::mirror::{catch_up, mirror_of};
use crate::support::odd_s3::OddS3;
use crate::support::secured::Secured;
use crate::support::token::token;
use crate::support::{Cluster, Mount, Ran, noise, scratch};

/// A cluster with the volume `vol`, and its URL. Each file holds its own key.
fn volume(flags: &[&str], keys: &[&str]) -> (Cluster, String) {
    let (cluster, tree) = (Cluster::with_dirs(1, |_, _| None, &[]), scratch());
    cluster.format_file("vol", flags);
    let url = cluster.volume_url("vol");
    for key in keys {
        write(tree.path(), key, key.as_bytes());
    }
    sync(&cluster, &[text(tree.path()), &url]).success();
    (cluster, url)
}

fn sync(cluster: &Cluster, arguments: &[&str]) -> Ran {
    cluster.run_with(&[&["sync"][..], arguments].concat(), keys)
}

/// Gives the source and the destination the credentials of their gateways, if they need any.
fn sync_through(cluster: &Cluster, gateways: [&Gateway; 2], arguments: &[&str]) -> Ran {
    cluster.run_with(&[&["sync"][..], arguments].concat(), |command| {
        for (side, suffix) in ["", "2"].into_iter().enumerate() {
            if arguments[side].starts_with("http:") {
                command.env(format!("HELIOFS_ACCESS_KEY{suffix}"), "heliofs");
                command.env(
                    format!("HELIOFS_SECRET_KEY{suffix}"),
                    &gateways[side].secret,
                );
            }
        }
    })
}

/// The found, copied, skipped and deleted files of a run that must succeed.
fn synced(cluster: &Cluster, arguments: &[&str]) -> [u64; 4] {
    counts(
        &sync(cluster, &[arguments, &["--json"]].concat())
            .success()
            .json(),
    )
}

fn export(cluster: &Cluster, url: &str, flags: &[&str]) -> BTreeMap<String, Vec<u8>> {
    let copy = scratch();
    synced(cluster, &[&[url, text(copy.path())][..], flags].concat());
    files(copy.path())
}

fn names(cluster: &Cluster, url: &str) -> Vec<String> {
    export(cluster, url, &[]).into_keys().collect()
}

#[test]
fn files_go_into_a_volume_in_shared_objects_and_come_back_with_their_times() {
    let (cluster, url) = volume(&["--compress", "lz4", "--trash-days", "1"], &[]);
    let (tree, back) = (scratch(), scratch());
    let (tree, back) = (tree.path(), back.path());
    for n in 1..=100 {
        write(tree, &format!("d/{n}"), &noise(5000, n));
    }
    write(tree, "d-large", &noise(9 << 20, 101));
    write(tree, "empty", b"");
    symlink("d/1", tree.join("link")).unwrap();
    for flag in ["--dry-run", "--check-new"] {
        assert_eq!(
            synced(&cluster, &[text(tree), &url, flag]),
            [103, 103, 0, 0]
        );
    }
    let objects = files(&cluster.directory.join("bucket")).len();
    assert!(objects < 100, "{objects}");

    fs::remove_file(tree.join("d/2")).unwrap();
    write(tree, "d/3", &noise(5000, 333));
    let again = [text(tree), &url, "--check-all", "--delete-dst"];
    assert_eq!(synced(&cluster, &again), [102, 1, 101, 1]);
    assert_eq!(
        synced(&cluster, &[&url, text(back), "--delete-src"]),
        [102, 102, 0, 102]
    );
    assert!(files(back) == files(tree));
    for key in ["d/3", "d-large", "empty"] {
        let time = |root: &Path| root.join(key).metadata().unwrap().modified().unwrap();
        assert_eq!(time(back), time(tree), "{key}");
    }
    // The trash does not count as content.
    sync(&cluster, &[&url, text(back), "--delete-dst"]).failure(1, "is empty");
}

#[test]
fn a_restore_after_a_sync_leaves_its_probes_in_the_trash() {
    let all = ["d/.heliofs-probe.0", "d/a", "d/b"];
    let (cluster, url) = volume(&["--trash-days", "1"], &all);
    let tree = scratch();
    write(tree.path(), "a", b"d/a");
    let directory = format!("{url}/d");
    synced(&cluster, &[text(tree.path()), &directory, "--delete-dst"]);
    assert_eq!(names(&cluster, &url), ["d/a"]);
    let restore = ["restore", &url, "/d", "--put-back"];
    cluster.run_with(&restore, keys).success();
    assert_eq!(names(&cluster, &url), ["d/a", "d/b"]);
}

#[test]
fn single_files_ranges_and_checkpoints_work_between_a_volume_and_a_bucket() {
    let (cluster, url) = volume(&[], &["d-x", "d/a", "d/b.tmp", "e"]);
    let (s3, checkpoint) = (OddS3::start(&[]), cluster.directory.join("checkpoint"));
    let bucket = s3.url("b/");
    let out = [
        &url,
        &bucket,
        "--exclude=*.tmp",
        "--limit=2",
        "--checkpoint",
        text(&checkpoint),
    ];
    assert_eq!(synced(&cluster, &out), [2, 2, 0, 0]);
    assert_eq!(s3.keys(""), ["b/d-x", "b/d/a"]);
    assert_eq!(synced(&cluster, &out), [1, 1, 0, 0]);
    let new = format!("{url}/new/deep");
    synced(&cluster, &[&bucket, &new, "--start=d/", "--end=d0"]);
    synced(&cluster, &[&format!("{url}/e"), &new, "--delete-src"]);
    assert_eq!(
        names(&cluster, &url),
        ["d-x", "d/a", "d/b.tmp", "new/deep/d/a", "new/deep/e"]
    );
    sync(&cluster, &[&format!("{url}/missing"), &bucket]).failure(1, "No such file");
    sync(&cluster, &[&cluster.url(), &bucket]).failure(2, "names no volume");
    sync(&cluster, &[&bucket, &url, "--sse=aes256"]).failure(2, "need a bucket");
}

#[test]
fn a_mirror_is_copied_into_an_encrypted_volume_of_a_cluster_with_tls() {
    let (source, url) = volume(&[], &["a", "d/b"]);
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, "vol");
    let secrets = scratch();
    let safe = Secured::new(secrets.path(), "safe");
    let (from, to) = (mirror.volume_url("vol"), safe.cluster.volume_url("safe"));
    let mut flags = vec![&from, &to, "--token-file2", text(&safe.cluster.token_file)];
    flags.extend(["--tls-ca2", text(safe.cluster.tls_ca.as_ref().unwrap())]);
    sync(&mirror, &flags).failure(2, "no passphrase");
    flags.extend(["--passphrase-file2", text(&safe.passphrase)]);
    assert_eq!(synced(&mirror, &flags), [2, 2, 0, 0]);
    assert_eq!(
        export(&safe.cluster, &to, &safe.flags(&[])),
        export(&source, &url, &[])
    );
    flags.push("--delete-src");
    sync(&mirror, &flags).failure(1, "SRC is read-only");
    let back = [
        &from,
        &url,
        "--delete-dst",
        "--token-file2",
        text(&source.token_file),
    ];
    sync(&mirror, &back).failure(2, "overlap");
}

#[test]
fn a_file_that_exceeds_the_quota_stays_at_the_source_and_does_not_appear() {
    let (cluster, url) = volume(&[], &["d/old"]);
    cluster
        .run(&["quota", "set", &url, "--path", "/d", "--capacity", "1M"])
        .success();
    let tree = scratch();
    write(tree.path(), "old", &noise(3 << 20, 1));
    sync(
        &cluster,
        &[text(tree.path()), &format!("{url}/d"), "--delete-src"],
    )
    .failure(1, "old: failed");
    assert!(tree.path().join("old").exists());
    assert_eq!(export(&cluster, &url, &[])["d/old"], b"d/old");
}

#[test]
fn a_volume_overlaps_itself_under_any_token_and_its_own_bucket() {
    let all = ["home/ann/a", "home/b"];
    let (cluster, url) = volume(&[], &all[1..]);
    let (home, bucket) = (format!("{url}/home"), cluster.directory.join("bucket"));
    let ann = token(&cluster, "ann", &["vol", "--directory", "/home/ann"]);
    let reader = token(&cluster, "reader", &["vol", "--read-only"]);
    let tree = scratch();
    write(tree.path(), all[0], all[0].as_bytes());
    sync(&cluster, &[text(tree.path()), &url]).success();
    sync(&cluster, &[&home, &format!("{home}/new")]).failure(2, "overlap");
    sync(&cluster, &[&home, &url]).failure(2, "overlap");
    sync(&cluster, &[&home, &url, "--token-file2", text(&reader)]).failure(1, "DST is read-only");
    sync(
        &cluster,
        &[&home, &url, "--token-file2", text(&ann), "--delete-dst"],
    )
    .failure(2, "overlap");
    let (objects, inside) = (files(&bucket), bucket.join("vol/x"));
    for arguments in [
        [&url, text(&bucket), "--delete-dst"],
        [&url, text(&inside), "--update"],
        [text(&bucket), &url, "--delete-src"],
    ] {
        sync(&cluster, &arguments).failure(2, "holds the objects");
    }
    assert_eq!(files(&bucket), objects);
    assert_eq!(
        synced(
            &cluster,
            &[&url, text(&bucket), "--delete-dst", "--exclude=/vol/"]
        ),
        [2, 2, 0, 0]
    );
    assert_eq!(names(&cluster, &url), all);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_volume_overlaps_its_mount_and_its_gateway() {
    let all = ["bucket/a", "bucket/d/b"];
    let (cluster, url) = volume(&["--trash-days", "1"], &all);
    let (mount, gateway) = (cluster.mount("vol"), Gateway::of(&cluster, "vol", &[]));
    let (mounted, served) = (text(&mount.path), format!("{}/bucket/", gateway.url));
    let (bucket, new) = (format!("{url}/bucket"), format!("{url}/new"));
    // The gateway lists it as an object.
    let link = mount.path.join("bucket/link");
    symlink("a", &link).unwrap();
    for [from, to, flag] in [
        [&url, mounted, "--delete-src"],
        [&bucket, mounted, "--delete-dst"],
        [mounted, &bucket, "--delete-dst"],
        [mounted, &new, "--delete-src"],
        [&served, &bucket, "--delete-src"],
        [&served, &url, "--delete-dst"],
        [&url, &served, "--delete-dst"],
    ] {
        sync_through(&cluster, [&gateway; 2], &[from, to, flag]).failure(2, "overlap");
    }
    fs::remove_file(link).unwrap();
    assert_eq!(names(&cluster, &url), all);
    // The second run must not empty the trash that the first one has filled.
    let other = scratch();
    write(other.path(), "other", b"1");
    for expected in [[1, 1, 0, 2], [1, 0, 1, 0]] {
        assert_eq!(
            synced(&cluster, &[text(other.path()), mounted, "--delete-dst"]),
            expected
        );
    }
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_and_a_gateway_overlap_the_prefix_of_their_volume() {
    let (cluster, url) = volume(&[], &["bucket/a"]);
    let (mount, gateway) = (cluster.mount("vol"), Gateway::of(&cluster, "vol", &[]));
    let bucket = cluster.directory.join("bucket");
    write(&bucket, "vol/x/object", b"1");
    let (inside, object) = (bucket.join("vol/x"), bucket.join("vol/x/object"));
    let served = format!("{}/bucket/", gateway.url);
    for shown in [text(&mount.path), &served] {
        for [from, to, flag] in [
            [text(&bucket), shown, "--delete-src"],
            [text(&object), shown, "--delete-src"],
            [text(&inside), shown, "--delete-src"],
            [text(&inside), shown, "--delete-dst"],
            [shown, text(&inside), "--delete-src"],
            [shown, text(&inside), "--delete-dst"],
        ] {
            let arguments = [from, to, flag, "--include=.heliofs-volume"];
            sync_through(&cluster, [&gateway; 2], &arguments).failure(2, "at the other end");
        }
    }
    assert!(object.exists());
    assert_eq!(names(&cluster, &url), ["bucket/a"]);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_overlaps_its_source_under_every_kind_of_address() {
    let (source, url) = volume(&[], &["bucket/d/a", "bucket/e/b"]);
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, "vol");
    let mounts = [&mirror, &source].map(|it| it.mount("vol"));
    let gateways = [&mirror, &source].map(|it| Gateway::of(it, "vol", &[]));
    let copy = |from: &str, to: &str, directory: &str| {
        let (from, to) = (
            format!("{from}/bucket/d/"),
            format!("{to}/bucket/{directory}"),
        );
        sync_through(&source, gateways.each_ref(), &[&from, &to, "--delete-dst"])
    };
    for from in [text(&mounts[0].path), &gateways[0].url] {
        for to in [text(&mounts[1].path), &gateways[1].url, &url] {
            for directory in ["", "d/", "e/"] {
                copy(from, to, directory).failure(2, "shows a mirror");
            }
        }
    }
    let [above_mirror, above_source] = mounts.each_ref().map(|it| text(it.path.parent().unwrap()));
    for [from, to, flag] in [
        [above_mirror, &url, "--delete-dst"],
        [
            &format!("{}/bucket/", gateways[0].url),
            above_source,
            "--delete-dst",
        ],
        [&url, text(&mounts[0].path), "--delete-src"],
    ] {
        sync_through(&source, gateways.each_ref(), &[from, to, flag]).failure(2, "shows a mirror");
    }
    assert_eq!(names(&source, &url), ["bucket/d/a", "bucket/e/b"]);
    for mount in mounts {
        mount.unmount();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_move_keeps_a_file_to_which_another_client_shows_only_a_link() {
    let (cluster, url) = volume(&[], &["bucket/d/a", "bucket/e/b"]);
    let (mount, gateway) = (cluster.mount("vol"), Gateway::of(&cluster, "vol", &[]));
    symlink("../d/a", mount.join("bucket/e/a")).unwrap();
    let from = format!("{}/bucket/d/", gateway.url);
    for to in [text(&mount.path), &url, &gateway.url] {
        let to = format!("{to}/bucket/e/");
        sync_through(&cluster, [&gateway; 2], &[&from, &to, "--delete-src"]).failure(1, "link");
    }
    assert_eq!(export(&cluster, &url, &[])["bucket/d/a"], b"bucket/d/a");
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_deletion_keeps_the_trash_of_a_mount_below_the_destination() {
    let (cluster, _) = volume(&["--trash-days", "1"], &["old"]);
    let (mount, tree) = (cluster.mount("vol"), scratch());
    write(tree.path(), "mnt/new", b"1");
    let (from, to) = (text(tree.path()), text(mount.path.parent().unwrap()));
    let arguments = [from, to, "--delete-dst", "--include=/mnt/", "--exclude=/*"];
    for expected in [[1, 1, 0, 1], [1, 0, 1, 0]] {
        assert_eq!(synced(&cluster, &arguments), expected);
    }
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_of_the_past_can_roll_its_volume_back() {
    let (cluster, url) = volume(&["--backup-retention", "1h"], &["d/a"]);
    cluster.run(&["backup", "mark", &url, "before"]).success();
    let directory = format!("{url}/d");
    synced(
        &cluster,
        &[&format!("{directory}/a"), &format!("{directory}/b")],
    );
    let past = Mount::of(&cluster, "vol", &["--at", "before", "--cache-size", "0"]);
    synced(
        &cluster,
        &[text(&past.join("d")), &directory, "--delete-dst"],
    );
    assert_eq!(names(&cluster, &url), ["d/a"]);
    past.unmount();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_keeps_the_headers_of_objects_or_else_the_objects() {
    use object_store::{Attribute, Attributes, ObjectStore, ObjectStoreExt};

    let (cluster, _) = volume(&[], &["from/plain", "to/other"]);
    let gateway = Gateway::of(&cluster, "vol", &[]);
    let (from, to) = (gateway.bucket("from"), gateway.bucket("to"));
    let headers = Attributes::from_iter([
        (Attribute::ContentType, "text/css"),
        (Attribute::ContentEncoding, "gzip"),
        (Attribute::CacheControl, "max-age=9"),
        (Attribute::Metadata("wrapped-key".into()), "AAEC"),
    ]);
    for (key, length) in [("small", 100), ("large", 9 << 20)] {
        let (key, data) = (key.into(), noise(length, 1).into());
        let put = from.put_opts(&key, data, headers.clone().into());
        put.await.unwrap();
    }
    let address = |bucket| format!("{}/{bucket}/", gateway.url);
    let move_to = |target: &str, flag| {
        let arguments = [&address("from"), target, "--delete-src", flag];
        sync_through(&cluster, [&gateway; 2], &arguments)
    };
    let tree = scratch();
    move_to(text(tree.path()), "--check-new").failure(1, "a file cannot keep");
    assert_eq!(files(tree.path()).len(), 3);

    move_to(&address("to"), "--force-update").success();
    for key in ["small", "large"] {
        assert_eq!(to.get(&key.into()).await.unwrap().attributes, headers);
        assert!(from.head(&key.into()).await.is_err());
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_copy_admits_no_more_users_than_the_file_that_it_replaces() {
    let (cluster, url) = volume(&[], &["secret"]);
    let (mount, tree) = (cluster.mount("vol"), scratch());
    let path = mount.join("secret");
    std::os::unix::fs::chown(&path, Some(7), Some(8)).unwrap();
    fs::set_permissions(&path, PermissionsExt::from_mode(0o640)).unwrap();
    for destination in [&url, text(&mount.join(""))] {
        write(tree.path(), "secret", destination.as_bytes());
        synced(
            &cluster,
            &[text(tree.path()), destination, "--force-update"],
        );
        assert_eq!(fs::read(&path).unwrap(), destination.as_bytes());
        let now = fs::metadata(&path).unwrap();
        assert_eq!((now.uid(), now.gid(), now.mode() & 0o777), (7, 8, 0o640));
    }
    mount.unmount();
}

#[test]
fn no_command_passes_the_control_characters_of_a_name_on() {
    const NAME: &str = "odd\x1b[35m\u{9b}";
    let (cluster, url) = volume(&[], &[&format!("{NAME}/two\nlines")]);
    let (inside, tree) = (format!("/{NAME}"), scratch());
    let missing = format!("{url}/{NAME}/missing");
    for command in [
        &["quota", "set", &url, "--path", &inside, "--capacity", "1G"][..],
        &["quota", "list", &url],
        &["quota", "list", &url, "--json"],
        &["sync", &url, text(tree.path()), "--dry-run"],
        &["sync", &missing, text(tree.path())],
    ] {
        let ran = cluster.run(command);
        let shown = format!("{}{}", ran.out, ran.err);
        assert!(
            shown.contains(r"odd\u001b[35m\u009b"),
            "{command:?}: {shown}"
        );
        assert!(!shown.contains(['\x1b', '\u{9b}']), "{command:?}: {shown}");
        assert!(!ran.out.contains("\nlines"), "{command:?}: {shown}");
    }
}

#[test]
fn the_copy_that_replaces_a_link_in_a_volume_is_as_private_as_its_target() {
    let (cluster, url) = volume(&[], &[]);
    let [linked, plain, back] = [(); 3].map(|()| scratch());
    write(linked.path(), "secret", b"same");
    let private = fs::Permissions::from_mode(0o600);
    fs::set_permissions(linked.path().join("secret"), private).unwrap();
    symlink("secret", linked.path().join("key")).unwrap();
    write(plain.path(), "key", b"same");
    synced(&cluster, &["-a", text(linked.path()), &url]);
    synced(&cluster, &[text(plain.path()), &url]);
    synced(&cluster, &["-a", &url, text(back.path())]);
    let copy = fs::symlink_metadata(back.path().join("key")).unwrap();
    assert_eq!(copy.mode(), 0o100_600);
}

#[test]
#[ignore = "needs root and FUSE"]
fn links_between_the_two_ends_in_one_volume_cost_no_file() {
    let keys = ["from/current/f", "from/v1/f", "to/blob"];
    let (cluster, url) = volume(&[], &keys);
    let mount = cluster.mount("vol");
    let [from, to] = ["from", "to"].map(|it| format!("{url}/{it}/"));
    symlink("../from/v1", mount.join("to/current")).unwrap();
    sync(&cluster, &[&from, &to]).failure(1, "into SRC");
    fs::remove_file(mount.join("to/current")).unwrap();
    symlink("../to/blob", mount.join("from/link")).unwrap();
    sync(&cluster, &[&from, &to, "--delete-dst"]).failure(1, "leads to it");
    for key in keys {
        assert_eq!(fs::read_to_string(mount.join(key)).unwrap(), key);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_move_keeps_a_file_that_has_user_metadata() {
    let (cluster, url) = volume(&[], &["from/sealed"]);
    let (mount, to) = (cluster.mount("vol"), scratch());
    let (file, flags) = (mount.join("from/sealed"), rustix::fs::XattrFlags::empty());
    rustix::fs::setxattr(&file, "user.meta.key", b"wrapped", flags).unwrap();
    let arguments = [&format!("{url}/from/"), text(to.path()), "--delete-src"];
    sync(&cluster, &arguments).failure(1, "lacks the attribute user.meta.key");
    assert!(file.exists());
}
