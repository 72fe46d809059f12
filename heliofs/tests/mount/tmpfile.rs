//! O_TMPFILE and `linkat`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::libc;
use nix::sys::statvfs::statvfs;

use crate::support::mirror::{assert_mirror_equal, catch_up, mirror_of};
use crate::support::token::token;
use crate::support::{Cluster, Mount, cluster, wait_for};

const VOLUME: &str = "unnamed";
const DATA: &[u8] = &[7; 100_000];
const PATIENCE: Duration = Duration::from_secs(60);

fn start(nodes: usize, node_flags: &[&str], format_flags: &[&str]) -> (Cluster, Mount) {
    let cluster = Cluster::with_dirs(nodes, |_, _| None, node_flags);
    cluster.format_file(VOLUME, format_flags);
    let mount = cluster.mount(VOLUME);
    (cluster, mount)
}

fn unnamed(directory: &Path, flags: i32) -> io::Result<File> {
    let mut file = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_TMPFILE | flags)
        .open(directory)?;
    file.write_all(DATA)?;
    Ok(file)
}

fn path_of(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn link(file: &File, to: &Path) -> nix::Result<()> {
    nix::unistd::linkat(
        AT_FDCWD,
        path_of(file).as_str(),
        AT_FDCWD,
        to,
        AtFlags::AT_SYMLINK_FOLLOW,
    )
}

fn wait_for_inodes(mount: &Mount, used: u64) {
    wait_for("the number of inodes", PATIENCE, || {
        let usage = statvfs(&mount.path).unwrap();
        (usage.files() - usage.files_free() == used).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_is_invisible_until_it_is_linked_and_is_never_put_in_the_trash() {
    let (cluster, mount) = start(1, &[], &["--trash-days", "1"]);
    let other = cluster.mount(VOLUME);
    let exclusive = unnamed(&mount.path, libc::O_EXCL).unwrap();
    assert_eq!(link(&exclusive, &mount.join("file")), Err(Errno::ENOENT));
    let mut file = unnamed(&mount.path, 0).unwrap();
    assert_eq!(file.metadata().unwrap().nlink(), 0);
    assert_eq!(fs::read(path_of(&file)).unwrap(), DATA);
    assert_eq!(fs::read_dir(&other.path).unwrap().count(), 0);
    link(&file, &mount.join("file")).unwrap();
    assert_eq!(file.metadata().unwrap().nlink(), 1);
    file.write_all(DATA).unwrap();
    drop((file, exclusive));
    wait_for_inodes(&other, 2);
    assert_eq!(fs::read(other.join("file")).unwrap(), DATA.repeat(2));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_crash_keeps_a_linked_file_whole_and_frees_an_unnamed_one() {
    let (cluster, mut mount) = start(1, &["--session-timeout", "5s"], &[]);
    fs::create_dir(mount.join("new")).unwrap();
    let lost = unnamed(&mount.join("new"), 0).unwrap();
    lost.sync_all().unwrap();
    let file = unnamed(&mount.join("new"), 0).unwrap();
    link(&file, &mount.join("file")).unwrap();
    mount.process.kill();
    let other = cluster.mount(VOLUME);
    wait_for_inodes(&other, 3);
    assert_eq!(fs::read(other.join("file")).unwrap(), DATA);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unnamed_file_survives_a_leader_change_and_reaches_the_mirror() {
    let (mut cluster, mount) = start(3, &[], &[]);
    let mirror = mirror_of(&cluster, &cluster.url(), 1, &[]);
    let [file, closed] = [0, 0].map(|flags| unnamed(&mount.path, flags).unwrap());
    file.sync_all().unwrap();
    let leader = cluster.leader();
    cluster.kill_node(leader);
    cluster.start_node(leader);
    drop(closed);
    // The new leader's reaper has run.
    wait_for_inodes(&mount, 2);
    link(&file, &mount.join("file")).unwrap();
    drop(file);
    catch_up(&cluster, &mirror, VOLUME);
    let far = mirror.mount(VOLUME);
    assert_eq!(fs::read(far.join("file")).unwrap(), DATA);
    assert_eq!(
        unnamed(&far.path, 0).unwrap_err().raw_os_error(),
        Some(libc::EROFS)
    );
    mount.unmount();
    assert_mirror_equal(&cluster, &mirror, VOLUME);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_user_of_a_directory_token_inherits_the_group_and_the_default_acl() {
    let (cluster, whole) = start(1, &[], &[]);
    let token = token(&cluster, "ann", &[VOLUME, "--directory", "/ann"]);
    let mount = Mount::with_token(&cluster, VOLUME, &token, &[]);
    let script = "import os, struct, sys; os.chdir(sys.argv[1]); os.chown('.', 0, 77); os.chmod('.', 0o2777); \
        acl = [(1, 7, -1), (2, 6, 55), (4, 4, -1), (16, 6, -1), (32, 0, -1)]; \
        acl = struct.pack('<I', 2) + b''.join(struct.pack('<HHi', *it) for it in acl); \
        os.setxattr('.', 'system.posix_acl_default', acl); \
        os.setgid(1000); os.setuid(1000); os.umask(0o77); \
        f = os.open('.', os.O_TMPFILE | os.O_WRONLY, 0o666); os.write(f, b'text'); \
        os.link(f'/proc/self/fd/{f}', 'file', dst_dir_fd=os.open('.', 0)); \
        os.getxattr('file', 'system.posix_acl_access')";
    cluster::run(
        Command::new("python3")
            .args(["-c", script])
            .arg(&mount.path),
    )
    .success();
    let file = fs::metadata(whole.join("ann/file")).unwrap();
    assert_eq!(
        (file.uid(), file.gid(), file.mode() & 0o7777, file.len()),
        (1000, 77, 0o660, 4)
    );
    let outside = unnamed(&whole.path, 0).unwrap();
    assert_eq!(link(&outside, &whole.join("ann/other")), Err(Errno::EXDEV));
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unnamed_file_counts_against_the_quota_of_its_directory() {
    let (cluster, mount) = start(1, &[], &[]);
    let team = mount.join("team");
    fs::create_dir(&team).unwrap();
    cluster
        .run(&["quota", "set", team.to_str().unwrap(), "--inodes", "3"])
        .success();
    let inside: Vec<File> = (0..4).map_while(|_| unnamed(&team, 0).ok()).collect();
    assert_eq!(
        unnamed(&team, 0).unwrap_err().raw_os_error(),
        Some(libc::EDQUOT)
    );
    let outside = unnamed(&mount.path, 0).unwrap();
    assert_eq!(link(&outside, &team.join("in")), Err(Errno::EDQUOT));
    link(&inside[0], &mount.join("out")).unwrap();
    link(&outside, &team.join("in")).unwrap();
    cluster
        .run(&["fsck", &cluster.volume_url(VOLUME)])
        .success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn it_is_unsupported_until_the_feature_version_is_raised() {
    let (cluster, mount) = start(1, &["--keep-core-level"], &[]);
    assert_eq!(
        unnamed(&mount.path, 0).unwrap_err().raw_os_error(),
        Some(libc::EOPNOTSUPP)
    );
    cluster
        .run(&["config", &cluster.volume_url(VOLUME), "--core-level", "13"])
        .success();
    link(&unnamed(&mount.path, 0).unwrap(), &mount.join("file")).unwrap();
}
