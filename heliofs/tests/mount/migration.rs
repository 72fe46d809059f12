//! `heliofs sync --preserve` into a volume and out of it.

use std::path::Path;
use std::process::Command;

use crate::support::cluster::{HELIOFS, run};
use crate::support::{Cluster, Ran, scratch};

/// Creates an entry of every kind in the working directory. Python sets what coreutils cannot.
const TREE: &str = r#"
set -e
mkdir -p empty closed/deep shared
seq 100000 >closed/deep/large; echo small >program; : >"$(printf 'caf\351')"
echo data | dd of=sparse bs=1M seek=5 status=none; truncate -s 9M sparse
ln program closed/second; ln -s closed link; ln -s nowhere dangling; mkfifo fifo; mknod device b 240 1
chown 1:2 program closed; chown -h 3:4 link; chmod 6755 program; chmod 2770 shared; chmod 555 closed
python3 - <<'PY'
import os, struct
entries = [(1, 7, -1), (2, 4, 1234), (4, 0, -1), (16, 5, -1), (32, 0, -1)]
acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
os.setxattr("closed/deep/large", "system.posix_acl_access", acl)
os.setxattr("shared", "system.posix_acl_default", acl)
os.setxattr("program", "user.note", b"\0binary")
PY
touch -h -d @1000000000.123456789 program link fifo closed closed/deep empty .
"#;

const CHANGES: &str = "set -e; chown 7:8 program; chmod 4711 program; chmod 700 empty; rm fifo sparse
    echo more >>closed/deep/large; echo new >new; mv new shared/; ln -sfn empty link; touch -d @5 closed";

/// Lists everything that a copy must preserve.
const LISTING: &str = r#"
import hashlib, os, stat
def show(path: bytes) -> None:
    s = os.lstat(path)
    names = sorted(os.listxattr(path, follow_symlinks=False))
    print(path, oct(s.st_mode), s.st_uid, s.st_gid, s.st_mtime_ns, s.st_rdev,
          [(name, os.getxattr(path, name, follow_symlinks=False)) for name in names])
    if stat.S_ISREG(s.st_mode):
        print(s.st_nlink, hashlib.sha256(open(path, "rb").read()).hexdigest())
    elif stat.S_ISLNK(s.st_mode):
        print(os.readlink(path))
    elif stat.S_ISDIR(s.st_mode):
        for name in sorted(set(os.listdir(path)) - {b".trash"}):
            show(path + b"/" + name)
show(b".")
"#;

fn script(directory: &Path, program: &str, text: &str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let mut command = Command::new(program);
    command.current_dir(directory).arg(file.path());
    run(&mut command).success().out
}

fn sync(from: &Path, to: &Path, flags: &[&str]) -> Ran {
    let mut command = Command::new(HELIOFS);
    run(command
        .args(["sync", "--preserve"])
        .args([from, to])
        .args(flags))
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_tree_migrates_into_a_volume_durably_and_back_out_unchanged() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("new", &["--trash-days", "1"]);
    let (old, back) = (scratch(), scratch());
    let mut mount = cluster.mount_deferred("new");
    for changes in [TREE, CHANGES] {
        script(old.path(), "bash", changes);
        sync(old.path(), &mount.path, &["--delete-dst"]).success();
        // What the command has reported must survive the mount's death.
        mount.process.kill();
        mount = cluster.mount_deferred("new");
        let expected = script(old.path(), "python3", LISTING);
        assert_eq!(script(&mount.path, "python3", LISTING), expected);
        let idle = sync(old.path(), &mount.path, &["--delete-dst", "--json"]);
        let idle = idle.success().json();
        assert!(
            idle["skipped"] == idle["found"] && idle["deleted"] == 0,
            "{idle}"
        );
        let flags = ["--delete-dst", "--exclude", "/.trash"];
        sync(&mount.path, back.path(), &flags).success();
        assert_eq!(script(back.path(), "python3", LISTING), expected);
    }
    assert!(script(&mount.path, "bash", "find .trash").contains("sparse"));
    // The mode of another system's trash must not open the volume's trash to everybody.
    script(old.path(), "bash", "mkdir -m 755 .trash");
    sync(old.path(), &mount.path, &[]).failure(1, "--exclude /.trash");
    script(old.path(), "bash", "rmdir .trash; ln -s x .trash");
    sync(old.path(), &mount.path, &["--delete-dst"]).failure(1, "--exclude /.trash");
    assert!(script(&mount.path, "bash", "find .trash").contains("sparse"));
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_tree_migrates_through_two_volumes_without_a_mount() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("one", &["--trash-days", "1"]);
    cluster.format_file("two", &[]);
    let (old, back) = (scratch(), scratch());
    let (one, two) = (
        cluster.volume_url("one"),
        cluster.volume_url("two") + "/in/here",
    );
    let places = [
        old.path().to_str().unwrap(),
        &one,
        &two,
        back.path().to_str().unwrap(),
    ];
    for changes in [TREE, CHANGES] {
        script(old.path(), "bash", changes);
        for ends in places.windows(2) {
            let flags = ["sync", "-a", "--delete-dst", "--check-new", "--json"];
            let sync = || cluster.run(&[&flags[..], ends].concat()).success().json();
            sync();
            let idle = sync();
            assert!(
                idle["skipped"] == idle["found"] && idle["deleted"] == 0,
                "{idle}"
            );
        }
        let (expected, mount) = (script(old.path(), "python3", LISTING), cluster.mount("one"));
        assert_eq!(script(&mount.path, "python3", LISTING), expected);
        assert_eq!(script(back.path(), "python3", LISTING), expected);
        mount.unmount();
    }
}

#[test]
fn what_cannot_be_copied_is_listed_and_the_rest_is_copied() {
    let (old, new) = (scratch(), scratch());
    script(old.path(), "bash", "echo 1 >blocked; echo 2 >free");
    script(new.path(), "bash", "mkdir -p blocked/data");
    let plan = sync(old.path(), new.path(), &["--dry-run"]).failure(1, "blocked: failed");
    assert!(plan.out.contains("copy free") && !new.path().join("free").exists());
    sync(old.path(), new.path(), &["--no-preserve", "owner,xattrs"]).failure(1, "blocked: failed");
    assert!(new.path().join("free").exists());
}
