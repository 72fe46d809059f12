//! Data commits before the name that publishes it, and a rejection costs only what depends on it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::Command;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::sys::signal::Signal;

use crate::support::outage::Outage;
use crate::support::{Cluster, Mount};

/// Too large to be stored inline.
const DATA: &[u8] = &[7; 20_000];

/// A writer that flushes only when it has to, and a second mount.
fn mounts() -> (Cluster, Mount, Mount) {
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "4s"]);
    cluster.format_file("vol", &["--trash-days", "0"]);
    let writer = Mount::deferred(
        &cluster,
        "vol",
        &["--flush-age", "60s", "--io-timeout", "2s"],
    );
    let other = cluster.mount_deferred("vol");
    fs::create_dir_all(writer.join("d/first")).unwrap();
    put(&writer, "d/first/file");
    sync(&writer.join("d/first")).unwrap();
    (cluster, writer, other)
}

fn put(mount: &Mount, path: &str) {
    let path = mount.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, DATA).unwrap();
}

fn rename(mount: &Mount, from: &str, to: &str) -> io::Result<()> {
    fs::rename(mount.join(from), mount.join(to))
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[track_caller]
fn assert_eio(result: io::Result<()>) {
    assert_eq!(result.unwrap_err().raw_os_error(), Some(Errno::EIO as i32));
}

#[track_caller]
fn assert_whole(mount: &Mount, paths: &[&str]) {
    for path in paths {
        let found = fs::read(mount.join(path)).map(|data| data == DATA);
        assert!(matches!(found, Ok(true)), "{path}: {found:?}");
    }
}

/// Lets the writer acknowledge `deferred`, but makes `meanwhile` reach the cluster first.
fn overtake(cluster: &Cluster, writer: &Mount, deferred: impl FnOnce(), meanwhile: impl FnOnce()) {
    let node = cluster.nodes[0].process.as_ref().unwrap();
    let filler = File::open(writer.join("d/first")).unwrap();
    let mode = filler.metadata().unwrap().permissions();
    node.freeze();
    // Only one batch is in flight at a time, and these fill it.
    for _ in 0..64 {
        filler.set_permissions(mode.clone()).unwrap();
    }
    drop(filler);
    deferred();
    writer.process.freeze();
    node.signal(Signal::SIGCONT);
    meanwhile();
    writer.process.signal(Signal::SIGCONT);
}

#[test]
#[ignore = "needs root and FUSE"]
fn published_and_synced_files_survive_the_death_of_their_writer() {
    let (_cluster, mut a, b) = mounts();
    put(&a, "d/rename/aside");
    rename(&a, "d/rename/aside", "d/rename/file").unwrap();
    fs::write(a.join("d/rename/aside"), "inline").unwrap();
    rename(&a, "d/rename/aside", "d/rename/small").unwrap();
    put(&a, "d/staging/deep/file");
    rename(&a, "d/staging", "d/step").unwrap();
    put(&a, "d/link/aside");
    fs::hard_link(a.join("d/link/aside"), a.join("d/link/file")).unwrap();
    put(&a, "d/left/l");
    put(&a, "d/right/r");
    let (left, right) = (a.join("d/left"), a.join("d/right"));
    renameat2(
        AT_FDCWD,
        &left,
        AT_FDCWD,
        &right,
        RenameFlags::RENAME_EXCHANGE,
    )
    .unwrap();
    put(&a, "d/first/file");
    put(&a, "d/first/new");
    sync(&a.join("d/first")).unwrap();
    a.process.kill();
    assert_whole(&b, &["d/rename/file", "d/step/deep/file", "d/link/file"]);
    assert_whole(
        &b,
        &["d/left/r", "d/right/l", "d/first/file", "d/first/new"],
    );
    assert_eq!(fs::read(b.join("d/rename/small")).unwrap(), b"inline");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_rename_on_another_host_commits_the_files_below_the_directory() {
    let (_cluster, mut a, b) = mounts();
    // The leader walks a small tree, and searches a large one through the open files.
    for (tree, entries) in [("small", 0), ("large", 2100)] {
        fs::create_dir_all(a.join("d/staging/deep")).unwrap();
        for number in 0..entries {
            File::create(a.join(format!("d/staging/deep/{number}"))).unwrap();
        }
        put(&a, "d/staging/deep/er/file");
        rename(&b, "d/staging", &format!("d/{tree}")).unwrap();
        let gone = || (!a.join("d/staging").exists()).then_some(());
        crate::support::wait_for("the rename", std::time::Duration::from_secs(10), gone);
    }
    a.process.kill();
    assert_whole(&b, &["d/small/deep/er/file", "d/large/deep/er/file"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_bucket_outage_fails_only_the_calls_that_cover_unflushed_files() {
    crate::support::always_upload();
    let (cluster, a, b) = mounts();
    put(&a, "d/staging/file");
    let outage = Outage::begin(&cluster.directory.join("bucket/vol"));
    rename(&a, "d/first", "d/second").unwrap();
    sync(&a.join("d")).unwrap();
    assert_eio(rename(&a, "d/staging", "d/step"));
    assert_eio(fs::hard_link(a.join("d/staging/file"), a.join("d/linked")));
    assert_eio(sync(&a.join("d/staging")));
    rename(&b, "d/second", "d/third").unwrap();
    assert!(!b.join("d/step").exists() && !b.join("d/linked").exists());
    outage.end();
    rename(&a, "d/staging", "d/step").unwrap();
    assert_whole(&b, &["d/step/file"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_whose_newest_link_was_removed_is_published_whole() {
    let (_cluster, mut a, b) = mounts();
    fs::create_dir(a.join("d/staging")).unwrap();
    File::create(a.join("d/staging/file")).unwrap();
    fs::hard_link(a.join("d/staging/file"), a.join("elsewhere")).unwrap();
    fs::remove_file(a.join("elsewhere")).unwrap();
    put(&a, "d/staging/file");
    rename(&a, "d/staging", "d/step").unwrap();
    a.process.kill();
    assert_whole(&b, &["d/step/file"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unflushed_file_with_two_links_blocks_only_renames_above_it() {
    crate::support::always_upload();
    let (cluster, a, b) = mounts();
    put(&a, "d/staging/file");
    fs::hard_link(a.join("d/staging/file"), a.join("elsewhere")).unwrap();
    let outage = Outage::begin(&cluster.directory.join("bucket/vol"));
    let mut file = File::create(a.join("d/staging/file")).unwrap();
    file.write_all(DATA).unwrap();
    rename(&a, "d/first", "d/second").unwrap();
    assert_eio(rename(&a, "d/staging", "d/step"));
    outage.end();
    rename(&a, "d/staging", "d/step").unwrap();
    assert_whole(&b, &["d/step/file"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_rejected_operation_costs_only_what_depends_on_it() {
    let (cluster, a, b) = mounts();
    let deferred = || {
        put(&a, "d/logs/inside");
        put(&a, "d/beside");
        fs::DirBuilder::new()
            .mode(0o700)
            .create(a.join("d/private"))
            .unwrap();
        drop(File::open(a.join("d/first/file")).unwrap());
        put(&a, "d/private/copy");
        fs::remove_file(a.join("d/first/file")).unwrap();
    };
    overtake(&cluster, &a, deferred, || {
        fs::create_dir(b.join("d/logs")).unwrap();
        fs::create_dir(b.join("d/private")).unwrap();
    });
    a.process.wait_for_line("resumed with a new session");
    put(&a, "d/later");
    assert_eio(sync(&a.join("d")));
    sync(&a.join("d")).unwrap();
    sync(&a.join("d/logs")).unwrap();
    assert_whole(
        &b,
        &["d/logs/inside", "d/beside", "d/later", "d/first/file"],
    );
    assert!(!b.join("d/private/copy").exists());
    a.process.wait_for_line("/d/private/copy");
}

#[test]
#[ignore = "needs root and FUSE"]
fn rejected_data_is_reported_and_not_published() {
    let (cluster, a, b) = mounts();
    put(&a, "d/staging/file");
    sync(&a.join("d")).unwrap();
    overtake(
        &cluster,
        &a,
        || (),
        || {
            fs::write(b.join("d/staging/file"), "other").unwrap();
            sync(&b.join("d/staging")).unwrap();
        },
    );
    a.process.wait_for_line("resumed with a new session");
    rename(&a, "d/staging/file", "d/published").unwrap_err();
    fs::hard_link(a.join("d/staging/file"), a.join("d/published")).unwrap_err();
    assert_eio(rename(&a, "d/staging", "d/published"));
    assert_eio(sync(&a.join("d/staging")));
    assert_eio(sync(&a.join("d/staging")));
    fs::remove_file(a.join("d/staging/file")).unwrap();
    sync(&a.join("d/staging")).unwrap();
    assert!(!b.join("d/published").exists());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_rename_that_is_killed_during_its_upload_never_takes_effect() {
    crate::support::always_upload();
    // The second mount has the default I/O timeout, so its upload outlasts the outage.
    let (cluster, other, writer) = mounts();
    fs::write(writer.join("d/out"), "old").unwrap();
    put(&writer, "d/warm");
    sync(&writer.join("d")).unwrap();
    let outage = Outage::begin(&cluster.directory.join("bucket/vol"));
    put(&writer, "d/aside");
    let mut mv = Command::new("timeout");
    mv.args(["--foreground", "-s", "KILL", "1", "mv"]);
    mv.args([writer.join("d/aside"), writer.join("d/out")]);
    assert_eq!(mv.status().unwrap().code(), Some(128 + 9));
    fs::write(other.join("d/out"), "newer").unwrap();
    outage.end();
    // This waits for the abandoned request for the same name.
    rename(&writer, "d/aside", "d/kept").unwrap();
    assert_eq!(fs::read(other.join("d/out")).unwrap(), b"newer");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_copy_that_failed_for_lack_of_quota_does_not_block_directory_renames() {
    let (cluster, a, _b) = mounts();
    let limited = a.join("d/first");
    cluster
        .run(&[
            "quota",
            "set",
            limited.to_str().unwrap(),
            "--capacity",
            "1M",
        ])
        .success();
    fs::write(a.join("large"), vec![7; 2 << 20]).unwrap();
    let copied = Command::new("sh")
        .args(["-c", "dd if=large of=d/first/large bs=2M"])
        .current_dir(&a.path)
        .output();
    assert!(!copied.unwrap().status.success());
    rename(&a, "d/first", "d/second").unwrap();
}
