//! Mounts work on older kernels, and for callers whose process IDs they cannot see.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::fcntl::posix_fallocate;

use super::path_coherence::{path_of, while_saving};
use crate::support::cluster::run;
use crate::support::user::{User, open_to_all};
use crate::support::{Cluster, Mount, SetAtEnd, wait_for};

const VOLUME: &str = "kernels";

/// Changes each request that the mount reads by `EDIT`. Source: include/uapi/linux/fuse.h.
const SHIM: &str = r#"
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>
enum { LENGTH, OPCODE, PID = 8, MAJOR = 10, FLAGS2 = 14, INIT = 26, OPEN = 14, READLINK = 5 };
static int is_in_test(unsigned thread) {
    char path[64];
    sprintf(path, "/proc/%d/task/%u", TEST, thread);
    return access(path, F_OK) == 0;
}
ssize_t read(int fd, void *buffer, size_t room) {
    ssize_t got = syscall(SYS_read, fd, buffer, room);
    unsigned *word = buffer;
    if (got >= 40 && word[LENGTH] == got) { EDIT }
    return got;
}
"#;

/// The test appears to be outside the mount's PID namespace.
const HIDE_PIDS: &str = "if (is_in_test(word[PID])) word[PID] = 0;";

/// As on an overloaded machine, much happens between a lookup and the use of its result.
const DELAY: &str = "if (word[OPCODE] == OPEN || word[OPCODE] == READLINK) usleep(150000);";

/// Linux 5.15 has only the first 32 flags.
const OLD_FLAGS: &str = "if (word[OPCODE] == INIT && word[MAJOR] == 7) word[FLAGS2] = 0;";

fn cluster() -> Cluster {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &["--trash-days", "0"]);
    cluster
}

fn mount_with(cluster: &Cluster, edits: &[&str]) -> Mount {
    let source = SHIM.replace("EDIT", &edits.concat());
    fs::write(cluster.directory.join("shim.c"), source).unwrap();
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "-o", "shim.so", "shim.c"]);
    compile.arg(format!("-DTEST={}", std::process::id()));
    run(compile.current_dir(&cluster.directory)).success();
    let preload = format!("LD_PRELOAD={}/shim.so", cluster.directory.display());
    Mount::wrapped(&["env", &preload], cluster, VOLUME, &["--threads", "4"])
}

/// Runs `work` while another thread repeats `step`, which has run once before.
fn while_repeating(step: impl Fn() + Sync, work: impl FnOnce()) {
    let done = AtomicBool::new(false);
    step();
    std::thread::scope(|scope| {
        let _end = SetAtEnd(&done);
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                step();
            }
        });
        work();
    });
}

fn read_while_replacing(edits: &[&str]) {
    let cluster = cluster();
    let (mount, other) = (mount_with(&cluster, edits), cluster.mount(VOLUME));
    for (writer, name) in [(&mount, "own"), (&other, "other")] {
        let (written, read) = (writer.join(name), mount.join(name));
        fs::create_dir(&written).unwrap();
        let replace = || {
            fs::write(written.join("part"), "whole").unwrap();
            fs::rename(written.join("part"), written.join(name)).unwrap();
            symlink(name, written.join("next")).unwrap();
            fs::rename(written.join("next"), written.join("link")).unwrap();
            std::thread::sleep(Duration::from_millis(10));
        };
        while_repeating(replace, || {
            for _ in 0..8 {
                assert_eq!(fs::read(read.join(name)).unwrap(), b"whole");
                assert_eq!(fs::read_link(read.join("link")).unwrap(), Path::new(name));
                assert_eq!(fs::read(read.join("link")).unwrap(), b"whole");
            }
        });
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_slow_reader_always_finds_a_name_that_is_replaced_by_rename() {
    read_while_replacing(&[DELAY]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_slow_reader_without_a_pid_always_finds_a_name_that_is_replaced_by_rename() {
    read_while_replacing(&[DELAY, HIDE_PIDS]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_caller_without_a_pid_finds_a_moved_directory_while_others_rename() {
    let cluster = cluster();
    let (mount, other) = (mount_with(&cluster, &[HIDE_PIDS]), cluster.mount(VOLUME));
    for directory in ["tmp", "done", "queue", "running"] {
        fs::create_dir(other.join(directory)).unwrap();
    }
    let jobs = [0, 1, 2, 3, 4, 5, 6, 7].map(|job| {
        let (queued, running) = (format!("queue/{job}"), format!("running/{job}"));
        fs::create_dir(other.join(&queued)).unwrap();
        let in_use = File::open(mount.join(&queued)).unwrap();
        fs::rename(other.join(&queued), other.join(&running)).unwrap();
        (in_use, mount.join(running))
    });
    let find = |first: usize| {
        for (in_use, path) in &jobs[first..first + 4] {
            File::open(path).unwrap();
            assert_eq!(&path_of(in_use), path);
        }
    };
    while_saving(&mount.join("tmp"), &mount.join("done"), || find(0));
    let [here, there] = ["tmp/ball", "done/ball"].map(|it| mount.join(it));
    fs::write(&here, "").unwrap();
    let only_rename = || {
        fs::rename(&here, &there).unwrap();
        fs::rename(&there, &here).unwrap();
    };
    while_repeating(only_rename, || find(4));
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_another_host_has_removed_behaves_as_if_it_was_removed_locally() {
    let cluster = cluster();
    let (mount, other) = (mount_with(&cluster, &[HIDE_PIDS]), cluster.mount(VOLUME));
    fs::create_dir(other.join("work")).unwrap();
    fs::write(other.join("work/file"), "kept").unwrap();
    let open = ["work", "work/file"].map(|it| File::open(mount.join(it)).unwrap());
    let [directory, file] = open
        .each_ref()
        .map(|it| format!("/proc/self/fd/{}", it.as_raw_fd()));
    fs::remove_dir_all(other.join("work")).unwrap();
    assert_eq!(fs::read(file).unwrap(), b"kept");
    let new = format!("{directory}/new");
    assert_eq!(
        fs::create_dir(&new).unwrap_err().kind(),
        ErrorKind::NotFound
    );
    assert_eq!(File::create(&new).unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_old_kernel_is_reported_once_and_keeps_the_paths_of_files_after_a_reconnect() {
    let mut cluster = cluster();
    let mount = mount_with(&cluster, &[OLD_FLAGS]);
    let path = mount.join("file");
    let file = File::create(&path).unwrap();
    file.sync_all().unwrap();
    cluster.kill_node(0);
    cluster.start_node(0);
    wait_for("the reconnect", Duration::from_secs(60), || {
        File::create(mount.join("back"))
            .and_then(|it| it.sync_all())
            .ok()
    });
    assert_eq!(path_of(&file), path);
    mount.crash_worker();
    for feature in ["HAS_EXPIRE_ONLY", "DIRECT_IO_ALLOW_MMAP", "HAS_RESEND"] {
        let line = format!("the kernel lacks FUSE_{feature}");
        assert_eq!(mount.process.log().matches(&line).count(), 1, "{line}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn only_a_change_by_a_user_outside_the_group_clears_setgid_without_group_execution() {
    let cluster = cluster();
    let mount = cluster.mount(VOLUME);
    open_to_all(&[&mount]);
    let path = mount.join("file");
    let open = || File::options().append(true).open(&path).unwrap();
    let changes: [&dyn Fn(); 4] = [
        &|| open().write_all(b"x").unwrap(),
        &|| open().set_len(1).unwrap(),
        &|| posix_fallocate(open(), 0, 65536).unwrap(),
        &|| drop(File::create(&path).unwrap()),
    ];
    for (number, change) in changes.iter().enumerate() {
        for (user, mode) in [(1001, 0o2666), (1002, 0o666)] {
            fs::write(&path, "data").unwrap();
            chown(&path, None, Some(1001)).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o6666)).unwrap();
            let _user = User::with_id(user);
            change();
            let seen = fs::metadata(&path).unwrap().mode() & 0o7777;
            assert_eq!(seen, mode, "change {number} by user {user}");
        }
    }
}
