//! A user loses an owner's rights on all hosts when one host gives the file away.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, fchown};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::fremovexattr;

use super::vanishing::without_expiry;
use crate::support::user::{User, open_to_all};
use crate::support::{Outage, noise, wait_for};

const USER: u32 = 1000;

#[track_caller]
fn assert_denied(result: io::Result<()>) {
    assert_eq!(result.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_former_owner_cannot_change_what_it_still_has_open() {
    let cluster = without_expiry(1);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    open_to_all(&[&here, &there]);
    File::create(here.join("file")).unwrap();
    fs::create_dir(here.join("directory")).unwrap();
    for name in ["file", "directory"] {
        chown(here.join(name), Some(USER), None).unwrap();
        let open = File::open(there.join(name)).unwrap();
        let user = User::with_id(USER);
        open.set_permissions(Permissions::from_mode(0o700)).unwrap();
        drop(user);
        chown(here.join(name), Some(0), None).unwrap();

        let user = User::with_id(USER);
        assert_denied(open.set_permissions(Permissions::from_mode(0o4777)));
        assert_denied(fchown(&open, None, Some(USER)));
        assert_denied(open.set_modified(UNIX_EPOCH));
        assert_denied(fremovexattr(&open, "system.posix_acl_access").map_err(Into::into));
        drop(user);
        let mode = fs::metadata(here.join(name)).unwrap().mode();
        assert_eq!(mode & 0o7777, 0o700, "{name}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_former_owner_cannot_take_a_name_from_a_sticky_directory() {
    let cluster = without_expiry(1);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    open_to_all(&[&here, &there]);
    fs::set_permissions(&here.path, Permissions::from_mode(0o1777)).unwrap();
    let user = User::with_id(USER);
    for name in ["own", "taken"] {
        File::create(there.join(name)).unwrap();
    }
    drop(user);
    chown(here.join("taken"), Some(0), None).unwrap();

    let _user = User::with_id(USER);
    assert_denied(fs::remove_file(there.join("taken")));
    assert_denied(fs::rename(there.join("taken"), there.join("moved")));
    assert_denied(fs::rename(there.join("own"), there.join("taken")));
    fs::remove_file(there.join("own")).unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_owner_cannot_set_setgid_after_another_host_has_changed_the_group() {
    let cluster = without_expiry(1);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    open_to_all(&[&here, &there]);
    File::create(here.join("tool")).unwrap();
    chown(here.join("tool"), Some(USER), Some(USER)).unwrap();
    let open = File::open(there.join("tool")).unwrap();
    let chmod = || {
        let _user = User::with_id(USER);
        open.set_permissions(Permissions::from_mode(0o2755))
            .unwrap();
        open.metadata().unwrap().mode() & 0o7777
    };
    assert_eq!(chmod(), 0o2755);
    chown(here.join("tool"), None, Some(42)).unwrap();
    assert_eq!(chmod(), 0o755);
    chown(here.join("tool"), None, Some(43)).unwrap();
    let _user = User::with_id(USER);
    assert_denied(fchown(&open, None, Some(42)));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_former_owner_is_denied_while_another_program_refreshes_the_file() {
    let cluster = without_expiry(1);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    open_to_all(&[&here, &there]);
    File::create(here.join("file")).unwrap();
    let open = File::open(there.join("file")).unwrap();
    for _ in 0..200 {
        chown(there.join("file"), Some(USER), None).unwrap();
        chown(here.join("file"), Some(0), None).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| open.metadata().unwrap());
            let _user = User::with_id(USER);
            assert_denied(open.set_permissions(Permissions::from_mode(0o4777)));
        });
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_revoked_user_cannot_truncate_a_file_whose_fsync_waits_for_the_bucket() {
    let cluster = without_expiry(1);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    open_to_all(&[&here, &there]);
    let mut file = File::create(here.join("file")).unwrap();
    let chmod = |mode| fs::set_permissions(there.join("file"), Permissions::from_mode(mode));
    chmod(0o666).unwrap();
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    file.write_all(&noise(300_000, 1)).unwrap();
    std::thread::scope(|scope| {
        let (sender, thread) = std::sync::mpsc::channel();
        scope.spawn(move || {
            sender.send(nix::unistd::gettid()).unwrap();
            file.sync_all().unwrap();
        });
        let call = format!("/proc/self/task/{}/syscall", thread.recv().unwrap());
        wait_for("the fsync", Duration::from_secs(20), || {
            let call = fs::read_to_string(&call).unwrap();
            call.starts_with(&format!("{} ", libc::SYS_fsync))
                .then_some(())
        });
        chmod(0o600).unwrap();
        let truncating = scope.spawn(|| {
            let _user = User::with_id(USER);
            nix::unistd::truncate(&here.join("file"), 0)
        });
        // The kernel's queries of the permissions give up after six seconds.
        std::thread::sleep(Duration::from_secs(8));
        outage.end();
        assert_denied(truncating.join().unwrap().map_err(Into::into));
    });
    assert_eq!(fs::metadata(there.join("file")).unwrap().len(), 300_000);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_rename_in_a_sticky_directory_does_not_replace_another_users_new_file() {
    let cluster = without_expiry(1);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    open_to_all(&[&here, &there]);
    fs::set_permissions(&here.path, Permissions::from_mode(0o1777)).unwrap();
    for round in 0..60 {
        let (name, both) = (format!("spool-{round}"), std::sync::Barrier::new(2));
        std::thread::scope(|scope| {
            let victim = scope.spawn(|| {
                let _user = User::with_id(USER + 1);
                both.wait();
                File::create_new(there.join(&name)).is_ok()
            });
            let _user = User::with_id(USER);
            File::create(here.join("own")).unwrap();
            both.wait();
            let is_renamed = fs::rename(here.join("own"), here.join(&name)).is_ok();
            assert_ne!(is_renamed, victim.join().unwrap(), "round {round}");
        });
    }
}
