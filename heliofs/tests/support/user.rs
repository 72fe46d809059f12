//! File access as a user other than root.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;

use nix::unistd::{Gid, Uid, setfsgid, setfsuid};

use super::Mount;

/// While this lives, the thread and the threads that it starts access files as this user, without
/// root's capabilities. Other tests in the process are not affected.
pub struct User(Uid, Gid);

impl User {
    pub fn nobody() -> Self {
        Self::with_id(65534)
    }

    pub fn with_id(id: u32) -> Self {
        let before = Self(setfsuid(id.into()), setfsgid(id.into()));
        // The call reports no errors, only the previous value.
        assert_eq!(setfsuid(id.into()).as_raw(), id);
        before
    }
}

impl Drop for User {
    fn drop(&mut self) {
        setfsuid(self.0);
        setfsgid(self.1);
    }
}

/// Lets every user reach the mounts and create files in their root.
pub fn open_to_all(mounts: &[&Mount]) {
    for mount in mounts {
        set_permissions(mount.path.parent().unwrap(), Permissions::from_mode(0o755)).unwrap();
        set_permissions(&mount.path, Permissions::from_mode(0o777)).unwrap();
    }
}
