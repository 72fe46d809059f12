//! Object stores that are not like the one that all other tests use.

use crate::support;

use std::fs;
use std::process::Command;
use std::time::Duration;

use support::cluster::{HELIOFS, run};
use support::odd_s3::{Habit, OddS3, with_key};
use support::{Cluster, Mount, Ran, scratch, wait_for};

fn one_node() -> Cluster {
    Cluster::with_dirs(1, |_, _| None, &[])
}

fn keys(command: &mut Command) {
    command
        .env("HELIOFS_ACCESS_KEY", "first")
        .env("HELIOFS_SECRET_KEY", "secret");
}

fn format(cluster: &Cluster, name: &str, bucket: &str) -> Ran {
    let url = cluster.url();
    let arguments = ["format", &url, name, "--storage", "s3", "--bucket", bucket];
    cluster.run_with(&arguments, keys)
}

#[test]
fn objects_are_deleted_without_bulk_requests() {
    let s3 = OddS3::start(&[Habit::NoBulkDelete]);
    s3.put("b/old", b"old");
    let source = scratch();
    fs::write(source.path().join("new"), "new").unwrap();
    let from = format!("{}/", source.path().display());
    with_key("k", &["sync", &from, &s3.url("b/"), "--delete-dst"]).success();
    assert_eq!(s3.keys("b/"), ["b/new"]);
}

#[test]
fn a_key_that_no_file_can_have_keeps_no_other_from_being_copied() {
    let s3 = OddS3::start(&[Habit::OddKey]);
    s3.put("b/plain", b"1");
    s3.put("b/z/deep", b"2");
    let copy = scratch();
    let to = copy.path().to_str().unwrap();
    let ran = with_key("k", &["sync", &s3.url("b/"), to]).success();
    assert!(ran.err.contains("a//b"), "{}", ran.err);
    assert_eq!(fs::read(copy.path().join("plain")).unwrap(), b"1");
    assert_eq!(fs::read(copy.path().join("z/deep")).unwrap(), b"2");
}

#[test]
fn a_volume_is_made_where_the_bucket_can_t_be_looked_at_and_refusals_name_the_cause() {
    let cluster = one_node();
    let s3 = OddS3::start(&[Habit::Head(403), Habit::Versions]);
    let ran = format(&cluster, "closed", &s3.url("b")).success();
    assert!(ran.err.contains("versions"), "{}", ran.err);
    s3.set(&[Habit::Head(301)]);
    format(&cluster, "moved", &s3.url("b")).failure(1, "eu-central-1");
    s3.set(&[Habit::HostStyle]);
    format(&cluster, "styled", &s3.url("b")).failure(1, "?style=host");
    s3.set(&[Habit::Keys("other".to_owned())]);
    let refused = format(&cluster, "locked", &s3.url("b")).failure(1, "InvalidAccessKeyId");
    for debug in ["ServiceError", "Some(", "<Error>", "Headers"] {
        assert!(!refused.err.contains(debug), "{}", refused.err);
    }
    // The server ignores the condition of the marker's put.
    s3.set(&[Habit::NoConditions]);
    let other = one_node();
    let marker = s3.get("b/closed/.heliofs-volume");
    format(&other, "closed", &s3.url("b")).failure(1, "another volume");
    assert!(marker.is_some() && s3.get("b/closed/.heliofs-volume") == marker);
}

#[test]
fn temporary_keys_are_not_stored() {
    let cluster = one_node();
    let s3 = OddS3::start(&[]);
    let (url, bucket) = (cluster.url(), s3.url("b"));
    let arguments = [
        "format",
        &url,
        "photos",
        "--storage",
        "s3",
        "--bucket",
        &bucket,
    ];
    let ran = cluster.run_with(&arguments, |command| {
        command
            .env_remove("ACCESS_KEY")
            .env_remove("SECRET_KEY")
            .env("AWS_ACCESS_KEY_ID", "a")
            .env("AWS_SECRET_ACCESS_KEY", "s")
            .env("AWS_SESSION_TOKEN", "t");
    });
    ran.failure(1, "temporary");
    assert!(s3.keys("").is_empty());
}

#[test]
fn the_environment_gives_keys_and_nothing_else() {
    let s3 = OddS3::start(&[Habit::Keys("outside".to_owned())]);
    s3.put("b/one", b"1");
    let copy = scratch();
    let mut command = Command::new(HELIOFS);
    command
        .args(["sync", &s3.url("b/")])
        .arg(copy.path())
        .env("AWS_ACCESS_KEY_ID", "outside")
        .env("AWS_SECRET_ACCESS_KEY", "s")
        .env("AWS_SESSION_TOKEN", "t")
        .env("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1")
        .env("AWS_SKIP_SIGNATURE", "true");
    run(&mut command).success();
    assert!(copy.path().join("one").exists());
}

/// Without any network: should it ask somebody, nobody is there.
#[test]
#[ignore = "needs root and FUSE"]
fn without_keys_nobody_is_asked_for_them() {
    support::need_root_and_fuse();
    let copy = scratch();
    let mut command = Command::new("unshare");
    command
        .args(["-n", HELIOFS, "sync", "http://127.0.0.1:1/b/"])
        .arg(copy.path())
        .env("HOME", copy.path());
    // This error means that there was no source of credentials to ask.
    run(&mut command).failure(2, "no access key was given");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_key_that_may_not_list_is_enough_for_a_mount() {
    support::always_upload();
    let cluster = one_node();
    let s3 = OddS3::start(&[Habit::NoListing]);
    let (url, bucket) = (cluster.url(), s3.url("b"));
    let arguments = [
        "format",
        &url,
        "photos",
        "--storage",
        "s3",
        "--bucket",
        &bucket,
        "--deletion-grace",
        "1s",
        "--no-backup",
    ];
    cluster.run_with(&arguments, keys).success();
    let mount = cluster.mount("photos");
    let file = mount.join("file");
    fs::write(&file, vec![1; 100_000]).unwrap();
    fs::File::open(&file).unwrap().sync_all().unwrap();
    let objects = || {
        let keys = s3.keys("b/photos/").into_iter();
        keys.filter(|key| !key.contains("/.heliofs")).count()
    };
    assert_eq!(objects(), 1);
    // A bucket that can't say its epoch would keep all objects for ever.
    fs::remove_file(&file).unwrap();
    let deleted = || (objects() == 0).then_some(());
    wait_for("the object's end", Duration::from_secs(60), deleted);
    assert!(mount.process.log().contains("s3:ListBucket"));
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_takes_up_new_keys_and_another_bucket() {
    support::always_upload();
    let cluster = one_node();
    let s3 = OddS3::start(&[]);
    format(&cluster, "photos", &s3.url("b")).success();
    // As in the shell that has formatted it.
    let given = ["--access-key", "first", "--secret-key", "secret"];
    let mount = Mount::of(&cluster, "photos", &given);
    let without = cluster.mount("photos");
    let store = |name: &str| {
        let path = mount.join(name);
        fs::write(&path, vec![7; 100_000])?;
        fs::File::open(&path)?.sync_all()
    };
    store("before").unwrap();
    let url = cluster.volume_url("photos");
    let config = |more: &[&str], access_key: &str| {
        let arguments = [&["config", &url], more].concat();
        cluster.run_with(&arguments, |command| {
            command.env("HELIOFS_SECRET_KEY", "secret");
            command.env("HELIOFS_ACCESS_KEY", access_key);
        })
    };
    // Keys that don't open the bucket change nothing.
    s3.set(&[Habit::Keys("second".to_owned())]);
    config(&["--access-key", "third"], "").failure(1, "InvalidAccessKeyId");
    config(&["--access-key", "second"], "").success();
    let stored = || store("after").ok();
    wait_for("the new key's use", Duration::from_secs(90), stored);
    let read = || fs::read(without.join("after")).ok();
    wait_for("the other mount's", Duration::from_secs(90), read);
    without.unmount();

    // The objects come along, also those that are written meanwhile.
    config(&["--bucket", &s3.url("c")], "").success();
    let moved = || {
        store("moved").unwrap();
        (s3.keys("c/").len() > 3).then_some(())
    };
    wait_for("objects in the new bucket", Duration::from_secs(60), moved);
    mount.unmount();
    let again = cluster.mount("photos");
    for name in ["before", "after", "moved"] {
        assert_eq!(fs::read(again.join(name)).unwrap(), vec![7; 100_000]);
    }
    again.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_bucket_with_object_lock_gets_the_checksums_that_it_wants() {
    support::always_upload();
    let cluster = one_node();
    let s3 = OddS3::start(&[Habit::Lock]);
    format(&cluster, "photos", &s3.url("b")).success();
    let mount = cluster.mount("photos");
    let file = mount.join("file");
    fs::write(&file, vec![3; 100_000]).unwrap();
    fs::File::open(&file).unwrap().sync_all().unwrap();
    mount.unmount();
    let again = cluster.mount("photos");
    assert_eq!(fs::read(again.join("file")).unwrap(), vec![3; 100_000]);
    again.unmount();
}

/// What it wrote to the old one nobody else would find.
#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_cannot_reach_the_new_bucket_stores_nothing_until_it_can() {
    move_beyond_a_mount(true);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_stores_nothing_in_a_former_bucket_that_could_not_be_marked() {
    move_beyond_a_mount(false);
}

fn move_beyond_a_mount(may_mark: bool) {
    support::always_upload();
    let cluster = one_node();
    let (old, new) = (OddS3::start(&[]), OddS3::start(&[]));
    format(&cluster, "photos", &old.url("b")).success();
    // Its own key, which the new bucket does not know.
    let far = [
        "--access-key",
        "far",
        "--secret-key",
        "secret",
        "--io-timeout",
        "5s",
    ];
    let far = Mount::of(&cluster, "photos", &far);
    let near = cluster.mount("photos");
    let store = |mount: &Mount, name: &str| {
        let path = mount.join(name);
        fs::write(&path, vec![9; 100_000])?;
        fs::File::open(&path)?.sync_all()
    };
    store(&far, "before").unwrap();
    new.set(&[Habit::Keys("first".to_owned())]);
    if !may_mark {
        old.set(&[Habit::ReadOnly("first".to_owned())]);
    }
    let url = cluster.volume_url("photos");
    let moving = ["config", &url, "--bucket", &new.url("b")];
    cluster.run_with(&moving, keys).success();
    let segments = |s3: &OddS3| {
        let keys = s3.keys("b/photos/").into_iter();
        keys.filter(|key| !key.contains("/.heliofs")).count()
    };
    let left = segments(&old);
    assert!(far.process.log().contains("nothing can be stored"));
    assert_eq!(fs::read(far.join("before")).unwrap(), vec![9; 100_000]);
    std::thread::scope(|scope| {
        let late = scope.spawn(|| store(&far, "late"));
        // It is told, and waits.
        wait_for("the refusal", Duration::from_secs(60), || {
            far.process
                .log()
                .contains("can't be reached from here")
                .then_some(())
        });
        store(&near, "meanwhile").unwrap();
        assert_eq!(segments(&old), left, "nothing more came to the old bucket");
        new.set(&[]);
        let stored = late.join().unwrap();
        if stored.is_err() {
            let again = || store(&far, "late").ok();
            wait_for("the new bucket's use", Duration::from_secs(60), again);
        }
    });
    for name in ["before", "late", "meanwhile"] {
        assert_eq!(fs::read(near.join(name)).unwrap(), vec![9; 100_000]);
    }
    assert_eq!(segments(&old), left);
    far.unmount();
    near.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_put_is_repeated_if_the_object_that_is_in_its_way_does_not_exist() {
    support::always_upload();
    let (cluster, s3) = (one_node(), OddS3::start(&[]));
    format(&cluster, "photos", &s3.url("b")).success();
    let mount = cluster.mount("photos");
    let is_first = std::sync::atomic::AtomicBool::new(true);
    s3.gate(move |request, _| {
        let is_segment = request.method == "PUT" && !request.target.contains("/.heliofs");
        let conflicts = is_segment && is_first.swap(false, std::sync::atomic::Ordering::SeqCst);
        conflicts.then_some((409, "Unheard"))
    });
    let mut file = fs::File::create(mount.join("file")).unwrap();
    std::io::Write::write_all(&mut file, &[7; 300_000]).unwrap();
    file.sync_all().unwrap();
}
