//! Two tenants of one volume: each has a directory, and mounts that see nothing else.

use crate::support;

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use support::{Cluster, Mount, wait_for};

const VOLUME: &str = "photos";

/// Makes a token for a directory; the file that holds it.
fn token(cluster: &Cluster, name: &str, directory: &str, more: &[&str]) -> PathBuf {
    let url = cluster.url();
    let arguments = [
        &["admin", "create", "token", &url, VOLUME, "--name", name][..],
        &["--directory", directory],
        more,
    ];
    let made = cluster.run(&arguments.concat()).success().out;
    let path = cluster.directory.join(format!("{name}.token"));
    fs::write(&path, made).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    path
}

fn format(cluster: &Cluster) {
    cluster.format_file(VOLUME, &[]);
}

#[test]
fn a_volume_that_is_kept_for_the_last_release_says_what_such_tokens_need() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--keep-core-level"]);
    format(&cluster);
    let create = format!("create token {VOLUME} --directory /a");
    cluster.admin(&create).failure(1, "need feature version 8");
    let raise = ["config", &cluster.volume_url(VOLUME), "--core-level", "8"];
    cluster.run(&raise).success();
    cluster.admin(&create).success();
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn kind<T: std::fmt::Debug>(result: std::io::Result<T>) -> ErrorKind {
    result.unwrap_err().kind()
}

#[test]
#[ignore = "needs root and FUSE"]
fn tenants_see_only_their_own() {
    let mut cluster = Cluster::start();
    format(&cluster);
    let whole = cluster.mount(VOLUME);
    fs::create_dir(whole.join("home")).unwrap();
    fs::write(whole.join("secret"), "secret").unwrap();
    let ann = token(&cluster, "ann", "/home/ann", &[]);
    let bob = token(&cluster, "bob", "/home/bob", &[]);
    let reader = token(&cluster, "reader", "/home/ann", &["--read-only"]);
    let of_ann = Mount::with_token(&cluster, VOLUME, &ann, &[]);
    let of_bob = Mount::with_token(&cluster, VOLUME, &bob, &[]);
    let of_reader = Mount::with_token(&cluster, VOLUME, &reader, &[]);

    fs::create_dir(of_ann.join("deep")).unwrap();
    fs::write(of_ann.join("deep/small"), "ann's").unwrap();
    let large = vec![7; 9 << 20];
    fs::write(of_ann.join("large"), &large).unwrap();
    fs::write(of_bob.join("small"), "bob's").unwrap();
    assert_eq!(names(&of_ann.path), ["deep", "large"]);
    assert_eq!(names(&of_bob.path), ["small"]);
    assert_eq!(names(&whole.join("home")), ["ann", "bob"]);
    assert_eq!(fs::read(of_reader.join("deep/small")).unwrap(), b"ann's");
    assert_eq!(fs::read(of_reader.join("large")).unwrap(), large);
    assert_eq!(fs::read(whole.join("home/bob/small")).unwrap(), b"bob's");
    assert_eq!(
        kind(File::create(of_reader.join("new"))),
        ErrorKind::ReadOnlyFilesystem
    );
    // Above the root is the machine's own directory, as of every mount.
    assert_eq!(fs::metadata(&of_ann.path).unwrap().ino(), 1);

    // What others change in it is seen there.
    fs::write(whole.join("home/ann/given"), "given").unwrap();
    assert_eq!(fs::read(of_ann.join("given")).unwrap(), b"given");
    fs::rename(of_ann.join("given"), of_ann.join("deep/given")).unwrap();
    assert_eq!(
        kind(File::open(whole.join("home/ann/given"))),
        ErrorKind::NotFound
    );

    // Nothing is linked or moved across the border: `mv` copies.
    let (inside, outside) = (whole.join("home/ann/deep/small"), whole.join("secret"));
    for (from, to) in [
        (&inside, whole.join("linked")),
        (&outside, whole.join("home/ann/linked")),
    ] {
        assert_eq!(kind(fs::hard_link(from, &to)), ErrorKind::CrossesDevices);
        assert_eq!(kind(fs::rename(from, &to)), ErrorKind::CrossesDevices);
    }
    fs::hard_link(of_ann.join("deep/small"), of_ann.join("linked")).unwrap();

    // A file that is open without a name, and the limits, outlive the leader.
    let path = of_ann.join("unnamed");
    let mut unnamed = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(&path)
        .unwrap();
    unnamed.write_all(b"kept").unwrap();
    unnamed.sync_all().unwrap();
    fs::remove_file(&path).unwrap();
    let leader = cluster.leader();
    cluster.kill_node(leader);
    fs::write(of_ann.join("after"), "after").unwrap();
    unnamed.write_all(b" and changed").unwrap();
    unnamed.sync_all().unwrap();
    assert_eq!(names(&of_ann.path), ["after", "deep", "large", "linked"]);
    std::io::Seek::rewind(&mut unnamed).unwrap();
    let mut text = String::new();
    unnamed.read_to_string(&mut text).unwrap();
    assert_eq!(text, "kept and changed");
    drop(unnamed);
    cluster.start_node(leader);

    // The directory is the one that had the name, wherever it is.
    fs::rename(whole.join("home/ann"), whole.join("moved")).unwrap();
    fs::create_dir(whole.join("home/ann")).unwrap();
    assert_eq!(fs::read(of_ann.join("deep/small")).unwrap(), b"ann's");
    for mount in [of_reader, of_bob] {
        mount.unmount();
    }
    fs::remove_dir_all(whole.join("moved")).unwrap();
    wait_for("the root to be gone", Duration::from_secs(30), || {
        fs::write(of_ann.join("late"), "late").err()
    });
    of_ann.unmount();
    whole.unmount();
    cluster.assert_replicas_equal(VOLUME);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_token_shows_its_directory_and_mounts_keep_to_theirs() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let url = cluster.url();
    format(&cluster);
    let ann = token(&cluster, "ann", "/ann", &[]);
    let shown = cluster.run(&["admin", "show", "token", &url, "ann", "--json"]);
    assert_eq!(shown.success().json()["directory"], "/ann");
    let listed = cluster.run(&["admin", "list", "token", &url]).success().out;
    assert!(listed.contains("/ann of photos"), "{listed}");
    let whole = cluster.mount(VOLUME);
    fs::create_dir(whole.join("plain")).unwrap();
    let create = |directory| {
        let create = ["admin", "create", "token", &url, VOLUME, "--directory"];
        cluster.run(&[&create[..], &[directory]].concat())
    };
    create("/plain").failure(1, "/plain was not created for a token");
    create("/none/ann").failure(1, "/none");
    create("/").failure(2, "leave --directory out");
    create("/ann/../plain").failure(2, "must not contain `..`");

    let mount = Mount::with_token(&cluster, VOLUME, &ann, &[]);
    fs::write(mount.join("kept"), "kept").unwrap();
    File::open(mount.join("kept")).unwrap().sync_all().unwrap();
    let (volume, file) = (cluster.volume_url(VOLUME), ann.to_str().unwrap());
    let clone = ["clone", &volume, "/kept", "/copy", "--token-file", file];
    cluster.run(&clone).failure(1, "a directory token cannot");
    // A token of the whole volume would put another tree below open programs.
    let secret = fs::read(&cluster.token_file).unwrap();
    fs::write(&ann, secret).unwrap();
    cluster
        .run(&["admin", "delete", "token", &url, "ann"])
        .success();
    wait_for("the mount to be cut off", Duration::from_secs(20), || {
        let refused = File::create(mount.join("new")).err()?;
        (refused.kind() == ErrorKind::PermissionDenied).then_some(())
    });
    let log = mount.process.log();
    assert!(log.contains("is for a different directory"), "{log}");
    let again = token(&cluster, "again", "/ann", &[]);
    fs::write(&ann, fs::read(again).unwrap()).unwrap();
    wait_for("the mount to go on", Duration::from_secs(30), || {
        fs::write(mount.join("new"), "new").ok()
    });
    assert_eq!(names(&mount.path), ["kept", "new"]);
    mount.unmount();
    whole.unmount();
}
