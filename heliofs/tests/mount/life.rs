//! A mount's life: where it may be mounted, what is left when its process dies, how it ends.

use crate::support;

use std::fs::{self, File};
use std::io::Write;
use std::process::Command;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::Signal;
use support::cluster::{HELIOFS, run};
use support::mount::is_mounted;
use support::{Cluster, Mount, Outage, wait_for};

fn cluster(volume: &str) -> Cluster {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(volume, &[]);
    cluster
}

#[test]
fn bad_mount_points_are_refused_with_advice() {
    let cluster = cluster("places");
    let scratch = support::scratch();
    let attempt = |place: &std::path::Path| {
        cluster.run(&["mount", &cluster.url(), "places", place.to_str().unwrap()])
    };
    let missing = attempt(&scratch.path().join("missing"));
    assert_ne!(missing.code, 0);
    assert!(
        missing.err.contains("does not exist") && missing.err.contains("mkdir"),
        "{}",
        missing.err
    );
    let file = scratch.path().join("file");
    fs::write(&file, b"x").unwrap();
    let not_a_directory = attempt(&file);
    assert!(
        not_a_directory.err.contains("not a directory"),
        "{}",
        not_a_directory.err
    );
    let full = attempt(scratch.path());
    assert!(full.err.contains("not empty"), "{}", full.err);
    assert!(!is_mounted(scratch.path()));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_shows_sensible_names_and_numbers() {
    let cluster = cluster("names");
    let mount = cluster.mount("names");
    let line = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = line
        .lines()
        .find(|line| line.contains(mount.path.to_str().unwrap()))
        .unwrap()
        .to_owned();
    assert!(line.contains("fuse.heliofs heliofs:names"), "{line}");
    assert!(
        line.contains("allow_other") && line.contains("default_permissions"),
        "{line}"
    );
    let df = Command::new("df")
        .args(["--output=source,fstype,size,used"])
        .arg(&mount.path)
        .output()
        .unwrap();
    let df = String::from_utf8(df.stdout).unwrap();
    assert!(
        df.contains("heliofs:names") && df.contains("fuse.heliofs"),
        "{df}"
    );
    let root = fs::metadata(&mount.path).unwrap();
    assert_eq!(std::os::unix::fs::MetadataExt::ino(&root), 1);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_whose_process_was_killed_is_replaced_and_synced_data_is_there() {
    let cluster = cluster("killed");
    let mut mount = Mount::of(&cluster, "killed", &[]);
    let synced = vec![7u8; 3 << 20];
    let mut file = File::create_new(mount.join("synced")).unwrap();
    file.write_all(&synced).unwrap();
    file.sync_all().unwrap();
    file.write_all(&vec![8u8; 5 << 20]).unwrap();
    mount.process.kill();
    let error = fs::metadata(&mount.path).unwrap_err();
    assert_eq!(
        error.raw_os_error(),
        Some(107),
        "a dead mount answers ENOTCONN"
    );
    drop(file);
    // The same place again: what is dead is detached first.
    let again = cluster.run(&[
        "mount",
        "-d",
        "--cache-size",
        "0",
        "--log-file",
        cluster.directory.join("again.log").to_str().unwrap(),
        &cluster.url(),
        "killed",
        mount.path.to_str().unwrap(),
    ]);
    again.success();
    let found = fs::read(mount.join("synced")).unwrap();
    assert!(found.starts_with(&synced), "what was synced is there");
    assert!(
        support::data::is_filled(&found[synced.len()..], 8),
        "and what follows is what was written"
    );
    run(Command::new(HELIOFS).arg("umount").arg(&mount.path)).success();
}

/// Whether a thread of the process that tells the kernel what to forget waits for a lock there.
fn waits_for_the_kernel(pid: nix::unistd::Pid) -> bool {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    tasks.flatten().any(|task| {
        let stat = fs::read_to_string(task.path().join("stat")).unwrap_or_default();
        stat.contains("(heliofs-tell") && stat.contains(") D ")
    })
}

/// The kernel alone does not end it: the thread never comes back while the directory is locked, and the directory is locked until the
/// process is gone.
#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_is_killed_while_it_waits_for_a_directory_hangs_nobody() {
    let cluster = cluster("lock");
    let mut mount = cluster.mount("lock");
    let [holder, other] = [(); 2].map(|()| cluster.mount_deferred("lock"));
    fs::create_dir(mount.join("to")).unwrap();
    fs::metadata(mount.join("to")).unwrap();
    let cached = (0..50).map(|name| File::create(mount.join(name.to_string())).unwrap());
    cached.for_each(drop);
    fs::create_dir(holder.join("held")).unwrap();
    holder.process.freeze();
    // Whoever moves what the silent mount holds has the lock of both directories, and no answer yet. When another mount removes a name
    // there, this one tells the kernel to forget the name, which takes the lock, too.
    let (sender, moved) = std::sync::mpsc::channel();
    let (from, to) = (mount.join("held"), mount.join("to/moved"));
    std::thread::spawn(move || sender.send(fs::rename(from, to)));
    let mut names = 0..50;
    wait_for("the lock", Duration::from_secs(20), || {
        if let Some(name) = names.next() {
            fs::remove_file(other.join(name.to_string())).unwrap();
        }
        waits_for_the_kernel(mount.worker()).then_some(())
    });
    mount.process.kill();
    let moved = moved.recv_timeout(Duration::from_secs(20));
    moved.expect("an answer").expect_err("its mount is dead");
    let error = fs::metadata(&mount.path).unwrap_err();
    assert_eq!(
        error.raw_os_error(),
        Some(107),
        "a dead mount answers ENOTCONN"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_signal_ends_a_mount_with_everything_stored() {
    let cluster = cluster("signal");
    let mut mount = cluster.mount_deferred("signal");
    fs::write(mount.join("file"), vec![3u8; 10 << 20]).unwrap();
    mount.process.signal(Signal::SIGTERM);
    let status = mount.process.wait(Duration::from_secs(30));
    assert!(status.success(), "{status}: {}", mount.process.log_tail());
    assert!(!is_mounted(&mount.path));
    let mount = cluster.mount("signal");
    assert_eq!(fs::read(mount.join("file")).unwrap(), vec![3u8; 10 << 20]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_in_use_is_not_unmounted() {
    let cluster = cluster("busy");
    let mount = cluster.mount("busy");
    let file = File::create_new(mount.join("open")).unwrap();
    let ran = run(Command::new(HELIOFS).arg("umount").arg(&mount.path));
    ran.failure(1, "in use");
    assert!(is_mounted(&mount.path));
    drop(file);
    // The kernel lets go of the file a moment after its last close.
    wait_for("an unmount", Duration::from_secs(10), || {
        (run(Command::new(HELIOFS).arg("umount").arg(&mount.path)).code == 0).then_some(())
    });
}

/// The bucket of a volume of [`cluster`] can't be reached until the guard goes.
fn take_bucket(cluster: &Cluster) -> impl Drop + use<> {
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    scopeguard::guard(outage, Outage::end)
}

/// More than fits into the metadata.
fn content() -> Vec<u8> {
    vec![5u8; 100_000]
}

const IMPATIENT: &[&str] = &["--io-timeout", "1s"];

fn umount(mount: &Mount, flags: &[&str]) -> support::cluster::Ran {
    run(Command::new(HELIOFS)
        .arg("umount")
        .args(flags)
        .arg(&mount.path))
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_volume_stays_mounted_while_its_data_can_t_be_stored() {
    support::always_upload();
    let cluster = cluster("stays");
    let mut mount = Mount::deferred(&cluster, "stays", IMPATIENT);
    fs::create_dir(mount.join("dir")).unwrap();
    let away = take_bucket(&cluster);
    fs::write(mount.join("dir/file"), content()).unwrap();
    let ran = umount(&mount, &["--timeout", "3s"]);
    ran.failure(1, "/dir/file");
    assert!(is_mounted(&mount.path));
    assert!(mount.process.ended().is_none());
    drop(away);
    mount.unmount();
    let mount = cluster.mount("stays");
    assert_eq!(fs::read(mount.join("dir/file")).unwrap(), content());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_the_kernel_let_go_stores_everything_before_it_ends() {
    support::always_upload();
    let cluster = cluster("behind");
    for flags in [MntFlags::empty(), MntFlags::MNT_DETACH] {
        let mut mount = Mount::deferred(&cluster, "behind", IMPATIENT);
        let away = take_bucket(&cluster);
        fs::write(mount.join("file"), content()).unwrap();
        fs::write(mount.join("other"), content()).unwrap();
        umount2(&mount.path, flags).unwrap();
        wait_for("an attempt that fails", Duration::from_secs(30), || {
            mount.process.log().contains("not stored yet").then_some(())
        });
        assert!(mount.process.ended().is_none());
        // Who asks now waits for the same.
        umount(&mount, &["--timeout", "1s"]).failure(1, "/file");
        drop(away);
        assert!(mount.process.wait(Duration::from_secs(60)).success());
        let mount = cluster.mount("behind");
        for name in ["file", "other"] {
            assert_eq!(fs::read(mount.join(name)).unwrap(), content());
            fs::remove_file(mount.join(name)).unwrap();
        }
        mount.unmount();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn only_an_unmount_by_force_gives_data_up_and_it_names_the_files() {
    support::always_upload();
    let cluster = cluster("force");
    let mut mount = Mount::of(&cluster, "force", IMPATIENT);
    fs::write(mount.join("stored"), content()).unwrap();
    File::open(mount.join("stored"))
        .unwrap()
        .sync_all()
        .unwrap();
    let away = take_bucket(&cluster);
    let mut open = File::create_new(mount.join("given up")).unwrap();
    open.write_all(&content()).unwrap();
    let ran = umount(&mount, &["--force"]).failure(1, "/given up");
    assert!(!ran.err.contains("/stored"), "{}", ran.err);
    assert!(!is_mounted(&mount.path), "also while a file is open");
    assert!(!mount.process.wait(Duration::from_secs(10)).success());
    drop(away);
    let mount = cluster.mount("force");
    assert_eq!(fs::read(mount.join("stored")).unwrap(), content());
}

/// Whoever writes on is told that nothing is taken any more.
#[test]
#[ignore = "needs root and FUSE"]
fn a_signal_ends_a_mount_in_use_with_everything_stored() {
    let cluster = cluster("used");
    let mut mount = cluster.mount("used");
    let mut file = File::create_new(mount.join("file")).unwrap();
    let line = [7u8; 1000];
    let mut written = 0;
    let mut stopped = false;
    // The last write may be taken in part.
    while let Ok(taken) = file.write(&line) {
        written += taken;
        if written > 1 << 20 && !stopped {
            mount.process.signal(Signal::SIGTERM);
            stopped = true;
        }
    }
    let status = mount.process.wait(Duration::from_secs(30));
    assert!(status.success(), "{status}: {}", mount.process.log_tail());
    drop(file);
    assert!(!is_mounted(&mount.path));
    let mount = cluster.mount("used");
    assert_eq!(
        fs::metadata(mount.join("file")).unwrap().len(),
        written as u64
    );
}

/// As a container has it: the mount point can be unmounted, and the kernel does not let go.
#[test]
#[ignore = "needs root and FUSE"]
fn a_signal_ends_a_mount_that_is_bound_elsewhere_with_everything_stored() {
    struct Bound(tempfile::TempDir);
    impl Drop for Bound {
        fn drop(&mut self) {
            umount2(self.0.path(), MntFlags::MNT_DETACH).unwrap();
        }
    }
    let cluster = cluster("bound");
    let mut mount = Mount::deferred(&cluster, "bound", &["--flush-age", "60s"]);
    let place = support::scratch();
    run(Command::new("mount")
        .arg("--bind")
        .arg(&mount.path)
        .arg(place.path()))
    .success();
    let bound = Bound(place);
    fs::write(bound.0.path().join("file"), content()).unwrap();
    mount.process.signal(Signal::SIGTERM);
    let status = mount.process.wait(Duration::from_secs(120));
    assert!(status.success(), "{status}: {}", mount.process.log_tail());
    assert_eq!(
        fs::read(cluster.mount("bound").join("file")).unwrap(),
        content()
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unmount_names_a_file_whose_data_turns_out_to_be_refused() {
    support::always_upload();
    let cluster = cluster("refused");
    let mount = Mount::deferred(
        &cluster,
        "refused",
        &[IMPATIENT, &["--flush-age", "60s"]].concat(),
    );
    let other = cluster.mount("refused");
    let away = take_bucket(&cluster);
    fs::write(mount.join("file"), content()).unwrap();
    // Only a silent mount loses its delegation.
    mount.process.freeze();
    let mut file = File::create(other.join("file")).unwrap();
    file.write_all(b"newer").unwrap();
    file.sync_all().unwrap();
    mount.process.signal(Signal::SIGCONT);
    std::thread::scope(|scope| {
        let unmounting = scope.spawn(|| umount(&mount, &[]));
        mount.process.wait_for_line("not stored yet; trying again");
        drop(away);
        unmounting.join().unwrap().failure(1, "/file");
    });
    assert_eq!(fs::read(other.join("file")).unwrap(), b"newer");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_read_only_mount_changes_nothing() {
    let cluster = cluster("readonly");
    let mount = cluster.mount("readonly");
    fs::write(mount.join("file"), b"x").unwrap();
    let frozen = Mount::of(&cluster, "readonly", &["--read-only"]);
    assert_eq!(fs::read(frozen.join("file")).unwrap(), b"x");
    for refused in [
        fs::write(frozen.join("file"), b"y"),
        fs::write(frozen.join("new"), b"y"),
        fs::remove_file(frozen.join("file")),
        fs::create_dir(frozen.join("dir")),
        fs::rename(frozen.join("file"), frozen.join("other")),
    ] {
        assert_eq!(refused.unwrap_err().raw_os_error(), Some(30));
    }
    assert_eq!(fs::read(mount.join("file")).unwrap(), b"x");
}

/// Runs a script in a new mount namespace, beside a volume at `mnt` with an unflushed file.
fn beside_a_bind_mount(script: &str) {
    let cluster = cluster("bound");
    let prologue = r#"
findmnt -rnt fuse.heliofs -o TARGET | xargs -r -n1 umount -cil || true
mount -t tmpfs run /run
mkdir mnt bound
mount_it() { "$HELIOFS" mount -d "$URL" mnt --deferred --flush-age 60s --cache-size 0 --log-file log; }
mount_it
echo before >mnt/before
"#;
    let epilogue = r#"
mount_it
cat mnt/before mnt/after
"$HELIOFS" umount mnt
"#;
    let script = [prologue, script, epilogue].concat();
    fs::write(cluster.directory.join("script"), script).unwrap();
    let mut shell = Command::new("unshare");
    shell
        .args(["--mount", "--pid", "--kill-child", "--mount-proc"])
        .args(["bash", "-e", "script"])
        .current_dir(&cluster.directory)
        .env("HELIOFS", HELIOFS)
        .env("HELIOFS_TOKEN_FILE", &cluster.token_file)
        .env("URL", cluster.volume_url("bound"));
    let ran = run(&mut shell).success();
    assert!(ran.out.ends_with("before\nafter\n"), "{}", ran.out);
    assert!(ran.err.contains("still mounted elsewhere"), "{}", ran.err);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unmount_leaves_a_bind_mount_working_and_the_last_one_waits_for_the_flush() {
    beside_a_bind_mount(
        r#"
mount --bind mnt bound
"$HELIOFS" umount mnt
echo after >bound/after
"$HELIOFS" umount bound
[ -z "$(ls /run/heliofs)" ]
"#,
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unmount_does_not_wait_for_a_container_that_has_the_volume() {
    beside_a_bind_mount(
        r#"
mkfifo started go
unshare --mount sh -c 'echo >started; read _ <go; echo after >mnt/after; sync mnt/after' &
read _ <started
"$HELIOFS" umount mnt
echo >go
wait $!
"#,
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_device_that_cannot_be_opened_is_named() {
    let cluster = cluster("device");
    let script = r#"
findmnt -rnt fuse.heliofs -o TARGET | xargs -r -n1 umount -cil || true
mkdir mnt
touch closed && chmod 0 closed && mount --bind closed /dev/fuse
exec setpriv --bounding-set -dac_override,-dac_read_search "$@" mnt --cache-size 0
"#;
    fs::write(cluster.directory.join("script"), script).unwrap();
    let mut shell = Command::new("unshare");
    shell
        .args(["--mount", "bash", "-e", "script", HELIOFS, "mount"])
        .arg(cluster.volume_url("device"))
        .current_dir(&cluster.directory)
        .env("HELIOFS_TOKEN_FILE", &cluster.token_file);
    let ran = run(&mut shell);
    assert_eq!(ran.code, 1);
    for words in ["cannot open /dev/fuse: Permission denied", "chmod 666"] {
        assert!(ran.err.contains(words), "{}", ran.err);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_recovers_although_its_launcher_ignores_the_end_of_children() {
    let cluster = super::vanishing::without_expiry(1);
    let mount = Mount::wrapped(&["env", "--ignore-signal=CHLD"], &cluster, "vol", &[]);
    mount.crash_worker();
    fs::write(mount.join("later"), "works").unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_runs_although_its_output_cannot_be_written() {
    let cluster = super::vanishing::without_expiry(1);
    let full = ["sh", "-c", "exec \"$@\" >/dev/full", "sh"];
    let mount = Mount::wrapped(&full, &cluster, "vol", &[]);
    mount
        .process
        .wait_for_line("cannot write to standard output");
    fs::write(mount.join("file"), "works").unwrap();
    mount.unmount();
}
