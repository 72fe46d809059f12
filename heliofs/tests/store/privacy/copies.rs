//! Snapshots, clones, the trash and `trusted.*` attributes, as other users see them.

use super::{OWNER, ROOT, STRANGER, TEAMMATE, User, VOLUME, cluster, finds, mounted, shell};
use crate::support::Mount;

fn readers(mount: &Mount, path: &str) -> Vec<User> {
    let reads = |user: &User| shell(*user, &mount.path, &format!("cat {path}")).code == 0;
    [OWNER, TEAMMATE, STRANGER]
        .into_iter()
        .filter(reads)
        .collect()
}

/// Owners, modes and ACLs of a directory and its file.
fn permissions(mount: &Mount, path: &str) -> String {
    shell(ROOT, &mount.join(path), "getfacl -n . file")
        .success()
        .out
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_snapshot_admits_only_those_who_could_reach_its_source() {
    let (cluster, mount) = mounted(&[]);
    let url = cluster.volume_url(VOLUME);
    let cases: [(&str, &str, &[User]); 8] = [
        ("public", "true", &[OWNER, TEAMMATE, STRANGER]),
        ("home", "chown 1001 .; chmod 700 .", &[OWNER]),
        ("team", "chgrp 500 .; chmod 750 .", &[TEAMMATE]),
        ("other-team", "chgrp 501 .; chmod 750 .", &[]),
        ("quarantine", "chmod 700 middle", &[]),
        ("unlisted", "chmod 711 .", &[OWNER]),
        (
            "banned",
            "chown 1001:500 .; setfacl -m u:1002:- .",
            &[OWNER],
        ),
        (
            "invited",
            "chown 1001:500 .; chmod 750 .; setfacl -m u:1003:rx middle/top",
            &[OWNER],
        ),
    ];
    for (name, protect, expected) in cases {
        let (source, snapshot) = (format!("{name}/middle/top"), format!(".snapshots/{name}"));
        let script = format!(
            "mkdir -p {source}; echo text >{source}/file; chown 1001:500 {source}; cd {name}; {protect}"
        );
        shell(ROOT, &mount.path, &script).success();
        cluster
            .run(&["snapshot", "create", &url, &source, "--name", name])
            .success();
        assert_eq!(
            readers(&mount, &format!("{snapshot}/file")),
            expected,
            "{name}"
        );

        let restored = format!("{name}/middle/restored");
        cluster
            .run(&["clone", &url, &snapshot, &restored])
            .success();
        assert_eq!(
            permissions(&mount, &restored),
            permissions(&mount, &source),
            "{name}"
        );
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn copies_inherit_no_acl_or_group_from_their_new_directory() {
    let (cluster, mount) = mounted(&[]);
    let url = cluster.volume_url(VOLUME);
    let script =
        "mkdir source; echo text >source/file; chmod 640 source/file; chown -R 1001:1001 source
        chgrp 500 .; chmod g+s .; setfacl -d -m u:1003:rwx .";
    shell(ROOT, &mount.path, script).success();
    cluster.run(&["clone", &url, "source", "clone"]).success();
    cluster
        .run(&["clone", &url, "source/file", "single"])
        .success();
    cluster
        .run(&["snapshot", "create", &url, "source", "--name", "kept"])
        .success();
    assert_eq!(readers(&mount, "single"), [OWNER]);
    for copy in ["clone", ".snapshots/kept"] {
        assert_eq!(readers(&mount, &format!("{copy}/file")), [OWNER], "{copy}");
        assert_eq!(permissions(&mount, copy), permissions(&mount, "source"));
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn root_can_close_the_snapshot_directory_from_feature_version_12_on() {
    let cluster = cluster(&["--keep-core-level"]);
    cluster.format_file(VOLUME, &[]);
    let (url, mount) = (cluster.volume_url(VOLUME), cluster.mount(VOLUME));
    super::chmod(mount.path.parent().unwrap(), 0o755);
    let as_root = |script| shell(ROOT, &mount.path, script);
    as_root("echo text >file").success();
    cluster
        .run(&["snapshot", "create", &url, "/", "--name", "all"])
        .success();
    assert!(as_root("chmod 700 .snapshots").err.contains("Read-only"));
    assert_eq!(readers(&mount, ".snapshots/all/file").len(), 3);

    cluster
        .run(&["config", &url, "--core-level", "12"])
        .success();
    as_root("chmod 700 .snapshots").success();
    assert_eq!(readers(&mount, ".snapshots/all/file"), []);
    for script in [
        "chmod 700 .snapshots/all",
        "chown 1 .snapshots",
        "mkdir .snapshots/new",
    ] {
        assert!(as_root(script).err.contains("Read-only"), "{script}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_trash_is_closed_even_below_a_root_with_a_default_acl() {
    let (_cluster, mount) = mounted(&["--trash-days", "1"]);
    let script = "mkdir -m 700 home; echo removed >home/file; sync home/file
        setfacl -d -m u:1003:rwx .; rm home/file";
    shell(ROOT, &mount.path, script).success();
    assert!(finds(ROOT, &mount.join(".trash"), "removed"));
    assert!(!finds(STRANGER, &mount.join(".trash"), "removed"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn only_root_lists_trusted_attributes() {
    let (_cluster, mount) = mounted(&[]);
    let python = |user, code: &str| {
        let script = format!("/usr/bin/python3 -c \"import os; {code}\"");
        shell(user, &mount.path, &script).success().out
    };
    python(
        ROOT,
        "os.setxattr('.', 'trusted.a', b'1'); os.setxattr('.', 'user.b', b'2')",
    );
    let list = "print(*sorted(os.listxattr('.')))";
    assert_eq!(python(ROOT, list).trim(), "trusted.a user.b");
    assert_eq!(python(STRANGER, list).trim(), "user.b");
}
