//! The permissions and extended attributes of local files.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr, listxattr};
use rustix::io::Errno;

pub(super) const ACL: &str = "system.posix_acl_access";

/// Creates `path` with the access of the regular file that `replaced` leads to. If there is none,
/// it gets only `allowed` permission bits.
pub(super) fn create_like(path: &Path, replaced: &Path, allowed: u32) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create_new(true);
    let old = match fs::metadata(replaced) {
        Ok(old) if old.is_file() => old,
        Err(error) if error.kind() != io::ErrorKind::NotFound && !replaced.is_symlink() => {
            return Err(error);
        }
        _ => return options.mode(0o666 & allowed).open(path),
    };
    let file = options.mode(0o600).open(path)?;
    // The file stays private in that case. Some file systems have no owners or modes at all.
    if let Err(error) = pass_on(&old, replaced, &file) {
        tracing::warn!(path = %replaced.display(), %error, "cannot keep the permissions of a file");
    }
    Ok(file)
}

fn pass_on(old: &Metadata, replaced: &Path, file: &File) -> io::Result<()> {
    // Only root can give a file away, and others can choose only among their own groups.
    let has_group = fchown(file, Some(old.uid()), Some(old.gid()))
        .or_else(|_| fchown(file, None, Some(old.gid())))
        .is_ok();
    let mut acl = vec![0; heliofs_proto::limits::XATTR_VALUE_BYTES_MAX];
    let passed = match getxattr(replaced, ACL, &mut acl[..]) {
        Ok(length) if has_group => fsetxattr(file, ACL, &acl[..length], XattrFlags::empty()),
        Ok(_) => {
            return Err(io::Error::other(
                "its ACL needs a group that you are not in",
            ));
        }
        Err(Errno::NODATA) => fremovexattr(file, ACL),
        Err(errno) => Err(errno),
    };
    match passed {
        Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
        Err(errno) => return Err(errno.into()),
    }
    let mut mode = old.mode() & 0o777;
    if !has_group {
        // Users move between the group and the others, so both get only what both had.
        let common = mode & (mode >> 3) & 0o007;
        mode = (mode & 0o700) | (common << 3) | common;
    }
    file.set_permissions(Permissions::from_mode(mode))
}

pub(super) fn list_xattrs(path: &Path) -> io::Result<Vec<u8>> {
    // XATTR_LIST_MAX
    let mut names = vec![0; 64 << 10];
    match listxattr(path, &mut names[..]) {
        Err(Errno::NOTSUP) => names.clear(),
        length => names.truncate(length?),
    }
    Ok(names)
}
