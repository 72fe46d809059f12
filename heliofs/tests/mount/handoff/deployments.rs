//! Upgrades and crashes of mounts as people run them: secured, in the background, without root,
//! with writeback and at mirrors.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;

use super::{
    SOON, VOLUME, cluster, errno, is_locked, read_at, try_upgrade, upgrade, wait_for_content,
};
use crate::support::cluster::{HELIOFS, run};
use crate::support::mirror::{catch_up, mirror_of};
use crate::support::secured::Secured;
use crate::support::token::{keep, token};
use crate::support::{Cluster, Mount, Outage, need_root_and_fuse, noise, scratch, wait_for};

#[test]
#[ignore = "needs root and FUSE"]
fn a_secured_mount_needs_none_of_its_secrets_again() {
    let secrets = scratch();
    let secured = Secured::new(secrets.path(), VOLUME);
    let cluster = &secured.cluster;
    let flags = secured.flags(&["--cache-size", "0"]);
    let tokens = [("writer", None), ("reader", Some("--read-only"))].map(|(name, limit)| {
        let limits = [VOLUME, "--directory", "/team"].into_iter().chain(limit);
        token(cluster, name, &limits.collect::<Vec<_>>())
    });
    let url = cluster.volume_url(VOLUME);
    let quota = ["quota", "set", &url, "--path", "/team", "--capacity", "2M"];
    cluster.run(&quota).success();
    let [writer, reader] = [0, 1].map(|it| Mount::with_token(cluster, VOLUME, &tokens[it], &flags));
    let limited = token(cluster, "whole", &[VOLUME]);
    let whole = Mount::with_token(cluster, VOLUME, &limited, &flags);
    for secret in tokens.iter().chain([&secured.passphrase]) {
        fs::remove_file(secret).unwrap();
    }
    let data = noise(300_000, 1);
    let mut file = File::create_new(writer.join("file")).unwrap();
    file.write_all(&data).unwrap();
    let read = File::open(reader.join("file")).unwrap();

    upgrade(&whole, &[]);
    for mount in [&writer, &reader] {
        upgrade(mount, &[]);
        mount.crash_worker();
    }

    file.write_all(&data).unwrap();
    file.sync_all().unwrap();
    wait_for_content(&read, &data.repeat(2));
    assert_eq!(errno(File::create(reader.join("new"))), Some(libc::EROFS));
    let mut removed = File::create_new(whole.join("removed")).unwrap();
    removed.write_all(b"x").unwrap();
    removed.sync_all().unwrap();
    drop(removed);
    // What is removed inside the directory of a token would bypass the trash.
    fs::remove_file(whole.join("removed")).unwrap();
    let too_much = file.write_all(&noise(3 << 20, 2));
    let too_much = too_much.and_then(|()| file.sync_all());
    assert_eq!(errno(too_much), Some(libc::EDQUOT));
    wait_for("the trash", SOON, || {
        let trash = cluster.run(&["restore", &url, "--json"]).success().out;
        trash.contains("/removed").then_some(())
    });
}

/// The directories below `cache` that contain a lock file.
fn locked_directories(cache: &Path) -> String {
    let mut find = Command::new("find");
    run(find.arg(cache).args(["-name", "lock"])).success().out
}

#[test]
#[ignore = "needs root and FUSE"]
fn staged_data_and_the_disk_cache_pass_to_the_next_worker() {
    let (cluster, cache) = (cluster(), scratch());
    let flags = ["--writeback", "--upload-delay", "1h"];
    let mut mount = Mount::with_cache(&cluster, VOLUME, Some(cache.path()), &flags);
    let stage = |mount: &Mount, number: u64| {
        let mut file = File::create_new(mount.join(number.to_string())).unwrap();
        file.write_all(&noise(300_000, number)).unwrap();
        file.sync_all().unwrap();
        file
    };
    let locks = locked_directories(cache.path());
    drop(stage(&mount, 0));
    upgrade(&mount, &[]);
    let open = stage(&mount, 1);
    let secret = fs::read_to_string(&cluster.token_file).unwrap();
    keep(&cluster.token_file, "fedcba9876543210fedcba9876543210");
    mount.crash_worker();
    keep(&cluster.token_file, &secret);
    assert!(read_at(&open, 0, 300_000).unwrap() == noise(300_000, 1));
    drop((open, stage(&mount, 2)));
    assert_eq!(locked_directories(cache.path()), locks);
    for lock in locks.lines() {
        wait_for(lock, SOON, || is_locked(lock.as_ref()).then_some(()));
    }
    // Killing the keeper still leaves the staged data to the next mount.
    mount.process.kill();
    let next = Mount::with_cache(&cluster, VOLUME, Some(cache.path()), &flags);
    drop(stage(&next, 3));
    upgrade(&next, &["-o", "no-writeback"]);
    let other = cluster.mount(VOLUME);
    for number in 0..4 {
        let found = fs::read(other.join(number.to_string())).unwrap();
        assert!(found == noise(300_000, number), "file {number}");
    }
    next.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn unsynced_writes_survive_a_crash_after_a_planned_promotion() {
    let source = cluster();
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, VOLUME);
    let mount = Mount::of(
        &source,
        VOLUME,
        &["--follow-promotion", "--flush-age", "60s"],
    );
    let mut log = File::create_new(mount.join("log")).unwrap();
    log.write_all(b"before ").unwrap();
    mirror
        .run(&["mirror", "promote", &mirror.volume_url(VOLUME)])
        .success();
    fs::write(mount.join("followed"), "").unwrap();
    log.write_all(b"after").unwrap();
    mount.crash_worker();
    log.sync_all().unwrap();
    assert_eq!(
        fs::read(mirror.mount(VOLUME).join("log")).unwrap(),
        b"before after"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_of_a_mirror_is_upgraded_before_and_after_its_promotion() {
    let mut source = cluster();
    let writer = source.mount(VOLUME);
    fs::write(writer.join("file"), "old").unwrap();
    writer.unmount();
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, VOLUME);
    let follows = Mount::of(&mirror, VOLUME, &["--follow-promotion"]);
    let moves = Mount::of(&source, VOLUME, &["--follow-promotion"]);
    let stays = mirror.mount(VOLUME);
    let mut moved = File::create_new(moves.join("moved")).unwrap();
    moved.lock().unwrap();
    let read = File::open(follows.join("file")).unwrap();
    upgrade(&follows, &[]);
    follows.crash_worker();
    assert_eq!(errno(File::create(follows.join("new"))), Some(libc::EROFS));

    let url = mirror.volume_url(VOLUME);
    mirror.run(&["mirror", "promote", &url]).success();
    wait_for("the mount to become writable", SOON, || {
        fs::write(follows.join("new"), "new").ok()
    });
    moved.write_all(b"moved").unwrap();
    moved.sync_all().unwrap();
    source.kill_node(0);
    for mount in [&follows, &moves, &stays] {
        upgrade(mount, &[]);
    }
    assert!(is_locked(&follows.join("moved")));
    drop(moved);
    moves.crash_worker();
    fs::write(moves.join("file"), "new").unwrap();
    assert_eq!(fs::read(follows.join("file")).unwrap(), b"new");
    assert_eq!(read_at(&read, 0, 3).unwrap(), b"new");
    assert_eq!(fs::read(stays.join("moved")).unwrap(), b"moved");
    assert_eq!(errno(File::create(stays.join("no"))), Some(libc::EROFS));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_cannot_flush_is_not_upgraded_and_keeps_its_data() {
    let cluster = cluster();
    let mount = cluster.mount_deferred(VOLUME);
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let data = noise(300_000, 1);
    fs::write(mount.join("file"), &data).unwrap();
    try_upgrade(&mount, &["--timeout", "2s"]).failure(1, "cannot be upgraded");
    outage.end();
    mount.unmount();
    assert!(fs::read(cluster.mount(VOLUME).join("file")).unwrap() == data);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_service_manager_hears_from_the_keeper_only() {
    let cluster = cluster();
    let path = cluster.directory.join("notify");
    let manager = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(SOON)).unwrap();
    let socket = format!("NOTIFY_SOCKET={}", path.display());
    let mut mount = Mount::wrapped(&["env", &socket], &cluster, VOLUME, &[]);
    let mut heard = [0; 64];
    let length = manager.recv(&mut heard).unwrap();
    assert_eq!(&heard[..length], b"READY=1\n");
    upgrade(&mount, &[]);
    mount.process.signal(Signal::SIGTERM);
    assert!(mount.process.wait(SOON).success());
    manager.set_nonblocking(true).unwrap();
    assert_eq!(errno(manager.recv(&mut heard)), Some(libc::EAGAIN));
}

/// Runs a script in the cluster's directory, with mounts and processes of its own that end with it.
/// It finds the program as bin/heliofs, which every user can run.
fn run_isolated(cluster: &Cluster, script: &str) {
    const PRELUDE: &str = r#"
set -eux
chmod 755 . && mkdir bin && touch bin/heliofs && mount --bind "$HELIOFS" bin/heliofs
mount -t tmpfs -o dev tmpfs /run
mkdir /run/empty && export TMPDIR=/run/empty
mknod -m 666 /run/fuse c 10 229 && mount --bind /run/fuse /dev/fuse
# A probe has the same command line, but one thread.
worker() { ps -eo pid,nlwp,args | awk '$2 > 1 && $4 == "mount-worker" { print $1 }' | tail -1; }
export -f worker
"#;
    need_root_and_fuse();
    fs::write(cluster.directory.join("script"), [PRELUDE, script].concat()).unwrap();
    let mut command = Command::new("unshare");
    command
        .args(["--pid", "--kill-child", "--mount-proc", "bash", "script"])
        .current_dir(&cluster.directory)
        .env("HELIOFS", HELIOFS)
        .env("URL", cluster.volume_url(VOLUME));
    run(&mut command).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_login_finds_the_mount_of_a_job_that_had_the_runtime_directory_of_another_user() {
    const SCRIPT: &str = r#"
as() { setpriv --reuid 1001 --regid 1001 --clear-groups env HOME=$PWD/1001 TMPDIR=$PWD/1001 XDG_RUNTIME_DIR=/run/user/$1 "${@:2}"; }
echo "user:x:1001:1001::/:/bin/false" | cat /etc/passwd - >passwd
mount --bind passwd /etc/passwd
install -d -o 1001 -m 700 1001 1001/mnt /run/user/1001
install -o 1001 -m 600 token 1001/token && chown -R 1001 bucket && chmod 755 /run/user
as 0 bin/heliofs mount -d "$URL" 1001/mnt --token-file 1001/token
as 1001 bin/heliofs losses 1001/mnt
as 1001 bin/heliofs umount --flush 1001/mnt
"#;
    run_isolated(&cluster(), SCRIPT);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_upgrade_names_a_mount_that_only_a_bind_mount_keeps() {
    const SCRIPT: &str = r#"
mkdir first second
bin/heliofs mount -d "$URL" first --token-file token
mount --bind first second && umount -i first
(bin/heliofs upgrade --all 2>&1 || true) | grep 'no longer attached'
touch second/file
bin/heliofs umount second
"#;
    run_isolated(&cluster(), SCRIPT);
}

#[test]
#[ignore = "needs root and FUSE"]
fn root_unmounts_the_mount_of_a_user_only_after_its_flush() {
    const SCRIPT: &str = r#"
as() { setpriv --reuid 1001 --regid 1001 --clear-groups env HOME=$PWD/1001 XDG_RUNTIME_DIR=/run/user/1001 "$@"; }
echo "user:x:1001:1001::/:/bin/false" | cat /etc/passwd - >passwd
mount --bind passwd /etc/passwd
install -d -o 1001 -m 700 1001 1001/mnt /run/user/1001
install -o 1001 -m 600 token 1001/token && chown -R 1001 bucket && chmod 755 /run/user
as bin/heliofs mount -d "$URL" 1001/mnt --token-file 1001/token --deferred
chmod -R a-w bucket
as dd if=/dev/urandom of=1001/mnt/file bs=1M count=1
(bin/heliofs umount 1001/mnt --timeout 1s 2>&1 || true) | tee /dev/stderr | grep 'stays mounted'
chmod -R u+w bucket
as bin/heliofs umount 1001/mnt
"#;
    run_isolated(&cluster(), SCRIPT);
}

#[test]
#[ignore = "needs root and FUSE"]
fn only_root_and_its_owner_upgrade_the_background_mount_of_a_user() {
    const SCRIPT: &str = r#"
as() { setpriv --reuid $1 --regid $1 --clear-groups env HOME=$PWD/$1 XDG_RUNTIME_DIR=/run/user/$1 "${@:2}"; }
# fusermount3 wants users to have names.
for user in 1001 1002; do echo "user$user:x:$user:$user::/:/bin/false"; done | cat /etc/passwd - >passwd
mount --bind passwd /etc/passwd
for user in 1001 1002; do install -d -o $user -m 700 $user $user/mnt /run/user/$user; done
install -o 1001 -m 600 token 1001/token && chown -R 1001 bucket && chmod 755 /run/user
as 1001 bin/heliofs mount -d "$URL" 1001/mnt --token-file 1001/token
as 1001 bash -exc "
    exec 3>1001/mnt/file
    echo a >&3
    bin/heliofs upgrade --all | grep 'upgraded .*/1001/mnt'
    kill -9 \$(worker)
    echo b >&3
    [ \"\$(cat 1001/mnt/file | xargs)\" = 'a b' ]"
before=$(worker)
bin/heliofs upgrade --all | grep 'upgraded .*/1001/mnt'
[ "$(worker)" != "$before" ]
[ "$(stat -c %u /proc/$(worker))" = 1001 ]

# The mount checks who asks, even if its socket has been opened to everybody.
before=$(worker)
install -d -o 1002 -m 700 /run/user/1002/heliofs
chmod 755 1001 && chmod 666 /run/user/1001/heliofs/*.sock
ln /run/user/1001/heliofs/*.sock /run/user/1002/heliofs
install -o 1002 /run/user/1001/heliofs/*.json /run/user/1002/heliofs
(as 1002 bin/heliofs upgrade --all 2>&1 || true) | tee /dev/stderr | grep 'only root and'
[ "$(worker)" = "$before" ]
as 1001 bin/heliofs umount 1001/mnt
"#;
    run_isolated(&cluster(), SCRIPT);
}

#[test]
#[ignore = "needs root and FUSE"]
fn reloading_a_mount_unit_upgrades_the_mount_from_fstab() {
    const SCRIPT: &str = r#"
mkdir mnt
mount --bind helpers /sbin
mount -t tmpfs tmpfs /var/log
options=_netdev,deferred,token-file=$PWD/token,cache-dir=$PWD/cache
mount -t heliofs -o $options "$URL" $PWD/mnt
exec 3>mnt/file
echo a >&3
before=$(worker)
# This is how systemd runs mount(8) for a unit.
mount_in() {
    echo "0::/system.slice/$1" >cgroup
    sh -ec 'mount --bind cgroup /proc/$$/cgroup; SYSTEMD_EXEC_PID=$$ exec mount "$@"' - "${@:2}"
}
mount -o remount,nosuid $PWD/mnt
mount_in other.service -o remount,nodev $PWD/mnt
[ "$(worker)" = "$before" ]
mount_in mnt.mount "$URL" $PWD/mnt -o remount,$options,dir-sync -t heliofs
[ "$(worker)" != "$before" ]
echo b >&3
exec 3>&-
[ "$(xargs <mnt/file)" = 'a b' ]
bin/heliofs umount mnt
"#;
    let cluster = cluster();
    let helpers = cluster.directory.join("helpers");
    fs::create_dir(&helpers).unwrap();
    for name in ["mount.heliofs", "mount.fuse.heliofs"] {
        symlink(HELIOFS, helpers.join(name)).unwrap();
    }
    run_isolated(&cluster, SCRIPT);
}
