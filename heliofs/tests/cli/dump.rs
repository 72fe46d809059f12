//! `heliofs dump` and `heliofs load`: metadata as a file, while the objects stay where they are.

use crate::support;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use support::{Cluster, Load, noise, wait_for};

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// A file with objects in the bucket.
fn store(path: &Path, seed: u64) {
    let mut file = File::create(path).unwrap();
    file.write_all(&noise(100_000, seed)).unwrap();
    file.sync_all().unwrap();
}

/// Everything there is in a small tree: names, attributes, contents.
fn tree(root: &Path) -> Vec<String> {
    let script = "cd \"$1\" && find . -printf '%p %y %m %U:%G %n %s %T@ %l\\n' | sort; \
                  find . -type f | sort | xargs -d '\\n' sha256sum; \
                  find . | sort | xargs -d '\\n' getfattr -h -d -m - 2>/dev/null";
    let mut shell = std::process::Command::new("sh");
    let ran = support::cluster::run(shell.args(["-c", script, "sh"]).arg(root)).success();
    ran.out.lines().map(str::to_owned).collect()
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_dump_that_was_made_while_others_write_is_loaded_by_another_cluster() {
    support::always_upload();
    let mut source = Cluster::with_dirs(1, |_, _| None, &[]);
    source.format_file("dumped", &["--trash-days", "1"]);
    let mount = source.mount("dumped");
    let kept = mount.join("kept");
    fs::create_dir_all(kept.join("a/b")).unwrap();
    store(&kept.join("a/large"), 1);
    fs::write(kept.join("small"), "small").unwrap();
    fs::hard_link(kept.join("small"), kept.join("a/b/second")).unwrap();
    std::os::unix::fs::symlink("a/large", kept.join("link")).unwrap();
    fs::write(
        kept.join(std::ffi::OsStr::from_bytes(b"no \xff text")),
        "odd",
    )
    .unwrap();
    let script = "import os, sys; os.setxattr(sys.argv[1], 'user.odd', bytes(range(256)))";
    let mut python = std::process::Command::new("python3");
    support::cluster::run(python.args(["-c", script]).arg(kept.join("small"))).success();
    let before = tree(&kept);

    let load = Load::start(&mount.path, 2);
    load.wait_for_more(100, Duration::from_secs(60));
    let url = source.volume_url("dumped");
    let plain = source.directory.join("dump.json");
    let packed = source.directory.join("dump.json.zst");
    for file in [&plain, &packed] {
        let told = source.run(&["dump", &url, text(file), "--json"]).success();
        assert!(told.json()["inodes"].as_u64().unwrap() > 8);
        load.wait_for_more(20, Duration::from_secs(60));
    }
    load.stop().assert_no_errors();
    mount.unmount();
    assert!(fs::metadata(&packed).unwrap().len() < fs::metadata(&plain).unwrap().len() / 2);
    let printed = source.run(&["dump", &url]).success().out;
    assert!(printed.starts_with("{\"heliofs_dump\":1,"));

    // Not beside itself, not while it is in use, not when it was cut off.
    let whole = fs::read(&plain).unwrap();
    let cut = source.directory.join("cut.json");
    fs::write(&cut, &whole[..whole.len() - 200]).unwrap();
    source
        .run(&["load", &url, text(&plain), "--force"])
        .failure(1, "already exists");
    let other = source.url() + "/other";
    source
        .run(&["load", &other, text(&plain), "--force"])
        .failure(1, "another cluster");
    let target = Cluster::with_dirs(3, |_, _| None, &[]);
    let url = target.volume_url("loaded");
    target
        .run(&["load", &url, text(&plain)])
        .failure(1, "in use");
    source.stop_node(0);
    target
        .run(&["load", &url, text(&cut)])
        .failure(4, "truncated");
    assert_eq!(target.status()["volumes"].as_array().unwrap().len(), 0);

    target.run(&["load", &url, text(&packed)]).success();
    target.assert_replicas_equal("loaded");
    let mount = target.mount("loaded");
    assert_eq!(tree(&mount.join("kept")), before);
    store(&mount.join("kept/new"), 2);
    fs::remove_dir_all(mount.join("kept/a")).unwrap();
    target.run(&["fsck", &url, "--level", "meta"]).success();
    mount.unmount();
}

#[test]
fn a_load_that_hung_and_breaks_off_spares_the_volume_that_another_has_loaded() {
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    source.format_file("dumped", &[]);
    let dump = source.directory.join("dump.json");
    source
        .run(&["dump", &source.volume_url("dumped"), text(&dump)])
        .success();
    let whole = fs::read(&dump).unwrap();
    let target = Cluster::with_dirs(1, |_, _| None, &[]);
    let url = target.volume_url("loaded");
    let volumes = || target.status()["volumes"].as_array().unwrap().len();
    let pipe = source.directory.join("pipe");
    support::cluster::run(std::process::Command::new("mkfifo").arg(&pipe)).success();

    std::thread::scope(|scope| {
        let hung = scope.spawn(|| target.run(&["load", &url, text(&pipe), "--force"]));
        let mut slow = File::options().write(true).open(&pipe).unwrap();
        slow.write_all(&whole[..whole.len() - 10]).unwrap();
        let has_begun = || (volumes() == 1).then_some(());
        wait_for("the first load", Duration::from_secs(60), has_begun);
        target
            .run(&["load", &url, text(&dump), "--force"])
            .success();
        drop(slow);
        hung.join().unwrap().failure(4, "cannot load");
    });
    assert_eq!(volumes(), 1);
    target.run(&["fsck", &url, "--level", "meta"]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn objects_that_a_dump_refers_to_stay_while_they_are_held() {
    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("held", &["--deletion-grace", "0s"]);
    let mount = cluster.mount("held");
    store(&mount.join("removed"), 1);
    let bucket = cluster.directory.join("bucket");
    let objects = || {
        let script = "find \"$1\" -type f -size +50k | wc -l";
        let mut shell = std::process::Command::new("sh");
        let ran = support::cluster::run(shell.args(["-c", script, "sh"]).arg(&bucket));
        ran.success().out.trim().parse::<u32>().unwrap()
    };
    assert_eq!(objects(), 1);
    let url = cluster.volume_url("held");
    let file = cluster.directory.join("dump.json");
    cluster
        .run(&["dump", &url, text(&file), "--hold", "nightly"])
        .success();
    fs::remove_file(mount.join("removed")).unwrap();
    store(&mount.join("later"), 2);
    fs::remove_file(mount.join("later")).unwrap();
    // Two rounds of deletions pass in a volume without a hold.
    cluster.format_file("unheld", &["--deletion-grace", "0s"]);
    let unheld = cluster.mount("unheld");
    for seed in [4, 5] {
        store(&unheld.join("file"), seed);
        assert_eq!(objects(), 3);
        fs::remove_file(unheld.join("file")).unwrap();
        wait_for("a deletion without a hold", Duration::from_secs(60), || {
            (objects() < 3).then_some(())
        });
    }
    assert_eq!(objects(), 2, "what is freed after a dump stays");
    // The next one holds what it needs itself.
    store(&mount.join("last"), 3);
    cluster
        .run(&["dump", &url, text(&file), "--hold", "nightly"])
        .success();
    wait_for("the deletion", Duration::from_secs(60), || {
        (objects() == 1).then_some(())
    });
    cluster
        .run(&["mirror", "delete", &url, "nightly"])
        .success();
    fs::remove_file(mount.join("last")).unwrap();
    wait_for("the deletion", Duration::from_secs(60), || {
        (objects() == 0).then_some(())
    });
    mount.unmount();
}
