//! What a request leaves of a file that programs use, too.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Command;

use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode};

use super::served::expect;
use super::{Gateway, VOLUME, gateway_alone, put_in_parts, volume, wait};
use crate::support::cluster::run;
use crate::support::{Mount, Outage, noise};

fn set(program: &str, arguments: &[&str], path: &Path) {
    run(Command::new(program).args(arguments).arg(path)).success();
}

/// Owner, group, mode and ACL.
fn permissions(path: &Path) -> String {
    // An open sees the latest.
    File::open(path).unwrap();
    let shown = run(Command::new("getfacl").arg("-n").arg(path))
        .success()
        .out;
    shown.split_once('\n').unwrap().1.to_owned()
}

#[test]
#[ignore = "needs root and FUSE"]
fn new_metadata_leaves_the_file_that_a_program_writes_to() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let path = mount.join("bucket/log");
    let mut log = File::create(&path).unwrap();
    log.write_all(b"one ").unwrap();
    for name in ["user.own", "user.meta.old", "user.meta.no header"] {
        set("setfattr", &["-n", name, "-v", "x"], &path);
    }
    assert!(
        gateway
            .ask("GET", "bucket/log", &[])
            .1
            .contains("x-amz-meta-old: x")
    );
    let describe = [
        "x-amz-copy-source: bucket/log",
        "x-amz-metadata-directive: REPLACE",
        "x-amz-meta-new: y",
    ];
    assert_eq!(gateway.ask("PUT", "bucket/log", &describe).0, 200);
    let (_, answer) = gateway.ask("GET", "bucket/log", &[]);
    assert!(
        answer.contains("x-amz-meta-new: y") && !answer.contains("meta-old"),
        "{answer}"
    );
    log.write_all(b"two").unwrap();
    drop(log);
    let (_, answer) = gateway.ask("GET", "bucket/log", &[]);
    assert!(answer.ends_with("one two"), "{answer}");
    assert!(!answer.contains("x-amz-meta-"), "{answer}");
    run(Command::new("getfattr").args(["-n", "user.own"]).arg(&path)).success();
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_object_opens_to_nobody_more_than_the_file_that_it_replaces() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let store = gateway.bucket("bucket");
    let (secret, link) = (mount.join("bucket/secret"), mount.join("bucket/link"));
    fs::write(&secret, "old").unwrap();
    set("setfacl", &["-m", "u:7:rw,g::-,o::-"], &secret);
    symlink("secret", &link).unwrap();
    let before = permissions(&secret);
    wait(async {
        for key in ["secret", "link"] {
            store.put(&key.into(), "new".into()).await.unwrap();
        }
    });
    assert_eq!(permissions(&secret), before);
    assert_eq!(fs::read(&secret).unwrap(), b"new");
    assert_eq!(
        File::open(&link).unwrap().metadata().unwrap().mode(),
        0o100644
    );
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_upload_in_parts_inherits_from_its_directory_as_any_file_does() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let store = gateway.bucket("bucket");
    let team = mount.join("bucket/team");
    cluster
        .run(&[
            "admin",
            "create",
            "token",
            &cluster.url(),
            VOLUME,
            "--directory",
            "/bucket/team",
        ])
        .success();
    chown(&team, None, Some(77)).unwrap();
    fs::set_permissions(&team, Permissions::from_mode(0o2775)).unwrap();
    set("setfacl", &["-d", "-m", "u:7:r,o::-"], &team);
    wait(async {
        store.put(&"team/whole".into(), "x".into()).await.unwrap();
        put_in_parts(&store, "team/parts", noise(10_000, 1)).await;
    });
    let shown = permissions(&team.join("parts"));
    assert!(
        shown.contains("group: 77") && shown.contains("other::---"),
        "{shown}"
    );
    assert_eq!(shown, permissions(&team.join("whole")));
    cluster
        .run(&["fsck", &cluster.volume_url(VOLUME)])
        .success();
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn conditions_keep_what_a_program_has_written() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let store = gateway.bucket("bucket");
    let path = mount.join("bucket/state");
    wait(async {
        let key = "state".into();
        let first = store.put(&key, "one".into()).await.unwrap();
        fs::write(&path, "two").unwrap();
        let late = store.put_opts(&key, "late".into(), PutMode::Update(first.into()).into());
        assert!(matches!(late.await, Err(Error::Precondition { .. })));
    });
    fs::write(mount.join("bucket/source"), "copy").unwrap();
    symlink("nowhere", mount.join("bucket/link")).unwrap();
    let copy = |to, condition| {
        gateway
            .ask("PUT", to, &["x-amz-copy-source: bucket/source", condition])
            .0
    };
    assert_eq!(copy("bucket/state", "if-none-match: *"), 412);
    assert_eq!(copy("bucket/state", "if-match: \"other\""), 412);
    assert_eq!(copy("bucket/link", "if-none-match: *"), 412);
    assert_eq!(copy("bucket/free", "if-none-match: *"), 200);
    assert_eq!(fs::read(&path).unwrap(), b"two");
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_is_an_object_without_bytes() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    fs::create_dir_all(mount.join("bucket/full/of/things")).unwrap();
    let (status, answer) = gateway.ask("GET", "bucket/full/", &[]);
    assert!(
        status == 200 && answer.contains("content-length: 0"),
        "{answer}"
    );
    fs::write(mount.join("bucket/file"), "bytes").unwrap();
    let copy = ["x-amz-copy-source: bucket/file"];
    assert_eq!(gateway.ask("PUT", "bucket/full/", &copy).0, 400);
    assert_eq!(gateway.ask("PUT", "bucket/full", &copy).0, 409);
    assert_eq!(
        gateway
            .ask("PUT", &format!("bucket{}", "/d".repeat(60)), &copy)
            .0,
        400
    );
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn metadata_that_describes_the_content_ends_with_it() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let path = mount.join("bucket/page");
    let described = [
        "content-type: text/css",
        "content-encoding: gzip",
        "x-amz-meta-mtime: 1",
    ];
    let shown = || {
        let (_, answer) = gateway.ask("GET", "bucket/page", &[]);
        described.map(|header| answer.contains(header))
    };
    let attributes = || run(Command::new("getfattr").arg("-d").arg(&path)).out;
    let open = || File::options().append(true).open(&path).unwrap();
    let changes: [&dyn Fn(); 3] = [
        &|| open().write_all(b"more").unwrap(),
        &|| open().set_len(9).unwrap(),
        &|| set("fallocate", &["-l", "9"], &path),
    ];
    for change in changes {
        assert_eq!(gateway.ask("PUT", "bucket/page", &described).0, 200);
        open()
            .set_permissions(Permissions::from_mode(0o640))
            .unwrap();
        assert_eq!(shown(), [true; 3]);
        assert!(attributes().contains("user.meta.mtime"));
        change();
        assert_eq!(shown(), [true, false, false]);
        assert!(!attributes().contains("user.meta.mtime"));
    }
    // What a program sets is its own, even while its write is still buffered.
    assert_eq!(gateway.ask("PUT", "bucket/page", &described).0, 200);
    let mut file = open();
    file.write_all(b"buffered").unwrap();
    rustix::fs::fsetxattr(
        &file,
        "user.meta.mtime",
        b"1",
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    drop(file);
    changes[0]();
    assert_eq!(shown(), [true, false, true]);
    mount.unmount();
    cluster
        .run(&["fsck", &cluster.volume_url(VOLUME)])
        .success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn listings_leave_out_unfinished_copies_unless_the_prefix_names_them() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    fs::create_dir_all(mount.join("bucket/a/.heliofs-clone-1")).unwrap();
    for name in [".heliofs-sync.1", "a/.heliofs-clone-1/half", "a/whole"] {
        fs::write(mount.join("bucket").join(name), "x").unwrap();
    }
    assert_eq!(wait(super::keys(&gateway.bucket("bucket"))), ["a/whole"]);
    let named = wait(
        gateway
            .bucket("bucket")
            .list_with_delimiter(Some(&"a/.heliofs-clone-1".into())),
    );
    assert_eq!(named.unwrap().objects.len(), 1);
    assert_eq!(gateway.ask("PUT", "bucket/a/.heliofs-sync.2", &[]).0, 400);
    assert_eq!(gateway.ask("DELETE", "bucket/.heliofs-sync.1", &[]).0, 204);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_listing_does_not_depend_on_a_link_whose_target_cannot_be_flushed() {
    let (cluster, gateway) = gateway_alone(&[]);
    let mount = Mount::of(&cluster, VOLUME, &["--io-timeout", "1s"]);
    symlink("out", mount.join("bucket/latest")).unwrap();
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let mut file = File::create(mount.join("bucket/out")).unwrap();
    file.write_all(&noise(300_000, 1)).unwrap();
    assert_eq!(nix::unistd::close(file), Err(nix::errno::Errno::EIO));
    let listed = gateway.ask("GET", "bucket?list-type=2", &[]);
    assert_eq!(listed.1.matches("<Size>300000<").count(), 2, "{listed:?}");
    expect(listed, 200, &["<Key>latest</Key>", "<Key>out</Key>"]);
    outage.end();
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_prefix_through_a_link_to_a_directory_never_lists_as_empty() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    fs::create_dir_all(mount.join("bucket/run/deep")).unwrap();
    fs::write(mount.join("bucket/run/deep/model"), "weights").unwrap();
    symlink("run", mount.join("bucket/latest")).unwrap();
    symlink(mount.join("bucket/run"), mount.join("bucket/absolute")).unwrap();
    symlink("../other", mount.join("bucket/beyond")).unwrap();
    symlink("run/deep/model", mount.join("bucket/file")).unwrap();
    let list = |prefix| gateway.ask("GET", &format!("bucket?list-type=2&prefix={prefix}"), &[]);
    for prefix in [
        "latest%2F",
        "latest%2Fdeep%2Fmo",
        "absolute%2F",
        "beyond%2F",
    ] {
        expect(list(prefix), 400, &["symbolic link"]);
    }
    for prefix in ["file%2F", "missing%2F", "run%2Fother"] {
        expect(list(prefix), 200, &["<KeyCount>0<"]);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_is_not_copied_onto_its_name_in_a_share() {
    let (cluster, mount) = volume();
    fs::create_dir(mount.join("bucket/in")).unwrap();
    fs::write(mount.join("bucket/in/only"), "data").unwrap();
    let shares = ["--share", "inbox=/bucket/in", "--share", "top=/bucket"];
    let gateway = Gateway::of(&cluster, VOLUME, &shares);
    let copy = |key| gateway.ask("PUT", key, &["x-amz-copy-source: /inbox/only"]);
    expect(copy("top/in/only"), 400, &["the same file"]);
    expect(copy("top/in/other"), 200, &["CopyObjectResult"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_client_deletes_nothing_from_the_trash() {
    let (cluster, mount) = volume();
    let config = ["config", &cluster.volume_url(VOLUME), "--trash-days", "1"];
    cluster.run(&config).success();
    let gateway = Gateway::of(&cluster, VOLUME, &["--share", "all=/"]);
    fs::write(mount.join("bucket/file"), "data").unwrap();
    assert_eq!(gateway.ask("DELETE", "all/bucket/file", &[]).0, 204);
    let only = |path: &Path| fs::read_dir(path).unwrap().next().unwrap().unwrap().path();
    let kept = only(&only(&mount.join(".trash")));
    let key = kept.strip_prefix(&mount.path).unwrap().display();
    assert_eq!(gateway.ask("DELETE", &format!("all/{key}"), &[]).0, 403);
    assert!(kept.exists());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_plus_in_the_source_of_a_copy_is_a_space() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    for name in ["a b", "a+b"] {
        fs::write(mount.join("bucket").join(name), name).unwrap();
    }
    for (source, name) in [("a+b", "a b"), ("a%20b", "a b"), ("a%2Bb", "a+b")] {
        let header = format!("x-amz-copy-source: bucket/{source}");
        assert_eq!(gateway.ask("PUT", "bucket/copy", &[&header]).0, 200);
        let (_, answer) = gateway.ask("GET", "bucket/copy", &[]);
        assert!(answer.ends_with(&format!("\r\n\r\n{name}")), "{answer}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_copy_of_a_private_file_is_private_also_if_it_is_made_in_parts() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let field = |(_, text): (u16, String), name: &str| {
        let value = text.split(&format!("{name}>")).nth(1).expect(&text);
        value.trim_end_matches("</").to_owned()
    };
    for (given, wanted) in [(0o400, 0o600), (0o750, 0o640), (0o666, 0o644)] {
        let path = |kind: &str| format!("bucket/{kind}-{given:o}");
        fs::write(mount.join(path("source")), "secret").unwrap();
        fs::set_permissions(mount.join(path("source")), Permissions::from_mode(given)).unwrap();
        chown(mount.join(path("source")), Some(1000), Some(2000)).unwrap();
        let owner = if wanted == 0o644 {
            (0, 0)
        } else {
            (1000, 2000)
        };
        let source = format!("x-amz-copy-source: {}", path("source"));
        expect(gateway.ask("PUT", &path("whole"), &[&source]), 200, &[]);

        let parts = path("parts");
        let id = field(
            gateway.ask("POST", &format!("{parts}?uploads="), &[]),
            "UploadId",
        );
        let part = format!("{parts}?partNumber=1&uploadId={id}");
        let etag = field(gateway.ask("PUT", &part, &[&source]), "ETag");
        let list = format!(
            "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>\
             </CompleteMultipartUpload>"
        );
        let completed = gateway.ask_with("POST", &format!("{parts}?uploadId={id}"), &["-d", &list]);
        expect(completed, 200, &["CompleteMultipartUploadResult"]);
        for copy in ["whole", "parts"].map(|kind| mount.join(path(kind))) {
            let found = File::open(&copy).unwrap().metadata().unwrap();
            assert_eq!(found.mode() & 0o777, wanted, "{copy:?}");
            assert_eq!((found.uid(), found.gid()), owner, "{copy:?}");
        }
    }
}
