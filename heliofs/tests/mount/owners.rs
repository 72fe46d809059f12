//! A user loses an owner's rights on all hosts when one host gives the file away.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, fchown};
use std::time::UNIX_EPOCH;

use rustix::fs::fremovexattr;

use super::vanishing::without_expiry;
use crate::support::user::{User, open_to_all};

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
