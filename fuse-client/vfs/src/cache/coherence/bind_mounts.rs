//! Finds the removed files that bind mounts still show.

use std::collections::HashSet;

/// The last names of the removed FUSE files that are mounted in any visible mount namespace.
pub(super) fn bound_names() -> HashSet<Vec<u8>> {
    let (mut names, mut namespaces) = (HashSet::new(), HashSet::new());
    // Processes end at any time, and most entries are none.
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let namespace = std::fs::read_link(process.path().join("ns/mnt"));
        if namespace.is_ok_and(|it| namespaces.insert(it))
            && let Ok(table) = std::fs::read(process.path().join("mountinfo"))
        {
            names.extend(table.split(|byte| *byte == b'\n').filter_map(removed_root));
        }
    }
    names
}

/// The name of a FUSE mount's root, if that is removed. Source: proc_pid_mountinfo(5).
fn removed_root(line: &[u8]) -> Option<Vec<u8>> {
    let mut fields = line.split(|byte| *byte == b' ');
    let root = fields.nth(3)?.strip_suffix(b"//deleted")?;
    let kind = fields.skip_while(|field| *field != b"-").nth(1)?;
    let name = root.rsplit(|byte| *byte == b'/').next()?;
    kind.starts_with(b"fuse").then(|| name.to_vec())
}

/// A name as a mount table shows it.
pub(super) fn escaped(name: &[u8]) -> Vec<u8> {
    let escape = |byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![*byte],
    };
    name.iter().flat_map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_removed_roots_of_fuse_mounts_count() {
        let root = |root: &str, kind: &str| {
            let line = format!("9 1 0:5 {root} /etc/conf rw shared:3 - {kind} source rw");
            removed_root(line.as_bytes())
        };
        assert_eq!(
            root(r"/d/a\040b//deleted", "fuse.heliofs"),
            Some(escaped(b"a b"))
        );
        assert_eq!(root("/d/conf", "fuse.heliofs"), None);
        assert_eq!(root("/d/conf//deleted", "ext4"), None);
    }
}
