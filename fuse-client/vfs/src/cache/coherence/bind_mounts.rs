//! Finds the removed files that bind mounts still show.

use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt;

use heliofs_proto::mount_table::{self, MountInfo};

/// The last names of the removed FUSE files that are mounted in any visible mount namespace.
pub(super) fn bound_names() -> HashSet<Vec<u8>> {
    let (mut names, mut namespaces) = (HashSet::new(), HashSet::new());
    // Processes end at any time, and most entries are none.
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let namespace = std::fs::read_link(process.path().join("ns/mnt"));
        if namespace.is_ok_and(|it| namespaces.insert(it))
            && let Ok(table) = std::fs::read(process.path().join("mountinfo"))
        {
            names.extend(mount_table::parse(&table).iter().filter_map(removed_root));
        }
    }
    names
}

/// The name of a FUSE mount's root, if that is removed.
fn removed_root(mount: &MountInfo) -> Option<Vec<u8>> {
    let root = mount
        .root
        .as_os_str()
        .as_bytes()
        .strip_suffix(b"//deleted")?;
    let name = root.rsplit(|byte| *byte == b'/').next()?;
    mount.kind.starts_with("fuse").then(|| name.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_removed_roots_of_fuse_mounts_count() {
        let root = |root: &str, kind: &str| {
            let line = format!("9 1 0:5 {root} /etc/conf rw shared:3 - {kind} source rw");
            removed_root(&mount_table::parse(line.as_bytes())[0])
        };
        assert_eq!(
            root(r"/d/a\040b//deleted", "fuse.heliofs"),
            Some(b"a b".to_vec())
        );
        assert_eq!(root("/d/conf", "fuse.heliofs"), None);
        assert_eq!(root("/d/conf//deleted", "ext4"), None);
    }
}
