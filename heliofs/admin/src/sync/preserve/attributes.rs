//! Reads, compares and sets the owner, extended attributes, mode and times of a file.

use std::collections::BTreeMap;
use std::io;

use super::node::Node;
use super::{Preserve, doing};
use crate::sync::files::Stat;

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";

type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// An extended attribute to set or, without a value, to remove.
type XattrChange<'a> = (Vec<u8>, Option<&'a [u8]>);

/// The attributes of a source file.
pub(super) struct Attributes {
    stat: Stat,
    xattrs: Xattrs,
    /// Group bits of the mode that only an ACL's mask needs, if that ACL is not copied.
    mask_bits: u32,
    preserve: Preserve,
}

impl Attributes {
    pub(super) fn of(source: &Node, preserve: Preserve) -> io::Result<Self> {
        let xattrs = read_xattrs(source, preserve);
        Ok(Self {
            stat: source.stat.clone(),
            xattrs: xattrs.map_err(doing("read its extended attributes"))?,
            mask_bits: match preserve.xattrs {
                true => 0,
                false => mask_bits(source).map_err(doing("read its ACL"))?,
            },
            preserve,
        })
    }

    /// Whether these attributes let a program run with more rights than its user has.
    pub(super) fn are_privileged(&self) -> bool {
        let has_capabilities = self.xattrs.contains_key(&b"security.capability"[..]);
        self.stat.is_file() && (self.stat.mode & 0o6000 != 0 || has_capabilities)
    }

    /// Whether `copy` has these attributes. The access time does not count, because reading a file
    /// changes it.
    pub(super) fn are_on(&self, copy: &Node) -> io::Result<bool> {
        let now = copy.now()?;
        Ok(self.has_owner(&now)
            && self.mode_for(&now) == now.mode
            && now.modified == self.stat.modified
            && self.xattr_changes(copy)?.is_empty())
    }

    /// Sets as many attributes as possible, and returns what could not be preserved.
    ///
    /// The order matters. A new owner clears the set-ID bits and the capabilities, and an ACL
    /// changes the mode.
    pub(super) fn apply(&self, copy: &Node) -> io::Result<Vec<String>> {
        let mut problems = Vec::new();
        let mut note = |what: &str, result: io::Result<()>| {
            let failure = result.err();
            problems.extend(failure.map(|error| format!("cannot preserve {what}: {error}")));
        };
        if !self.has_owner(&copy.now()?) {
            let what = format!("the owner {}:{}", self.stat.uid, self.stat.gid);
            note(&what, self.set_owner(copy));
        }
        let changes = self.xattr_changes(copy)?;
        if !changes.is_empty() && !self.stat.is_symlink() {
            copy.allow_owner(0o200);
        }
        let mut lacks_acl = false;
        for (name, value) in changes {
            let done = copy.set_xattr(&name, value);
            lacks_acl |= done.is_err() && name == ACCESS_ACL;
            let what = format!("the extended attribute {}", name.escape_ascii());
            note(&what, done);
        }
        let now = copy.now()?;
        // With an ACL the group bits are its mask. Without it they would admit the whole group.
        let mode = self.mode_for(&now) & if lacks_acl { !0o070 } else { !0 };
        if now.mode != mode {
            note(&format!("the mode {mode:04o}"), set_mode(copy, mode));
        }
        if now.modified != self.stat.modified {
            note("the times", self.set_times(copy));
        }
        Ok(problems)
    }

    fn has_owner(&self, copy: &Stat) -> bool {
        !self.preserve.owner || (copy.uid, copy.gid) == (self.stat.uid, self.stat.gid)
    }

    /// The mode that `copy` should have. A program must not become set-ID for another owner.
    fn mode_for(&self, copy: &Stat) -> u32 {
        if copy.is_symlink() {
            return copy.mode;
        }
        let mut mode = self.stat.mode & !self.mask_bits;
        if !copy.is_dir() && copy.uid != self.stat.uid {
            mode &= !0o4000;
        }
        if !copy.is_dir() && copy.gid != self.stat.gid {
            mode &= !0o2000;
        }
        mode
    }

    fn set_owner(&self, copy: &Node) -> io::Result<()> {
        let chown = |user| copy.set_owner(user, self.stat.gid);
        if let Err(error) = chown(Some(self.stat.uid)) {
            // A user who cannot give a file away can still give it to one of their groups.
            return chown(None).and(Err(error));
        }
        took_effect(self.has_owner(&copy.now()?))
    }

    fn set_times(&self, copy: &Node) -> io::Result<()> {
        copy.set_times(&self.stat)?;
        // A file system may have coarser timestamps, but it must not clamp the date.
        took_effect(copy.now()?.modified.0 == self.stat.modified.0)
    }

    fn xattr_changes(&self, copy: &Node) -> io::Result<Vec<XattrChange<'_>>> {
        let present = read_xattrs(copy, self.preserve);
        let present = present.map_err(doing("read the extended attributes of its copy"))?;
        let removed = present
            .keys()
            .filter(|name| !self.xattrs.contains_key(*name) && is_removable(name))
            .map(|name| (name.clone(), None));
        let set = self
            .xattrs
            .iter()
            .filter(|(name, value)| present.get(*name) != Some(value))
            .map(|(name, value)| (name.clone(), Some(value.as_slice())));
        let mut changes: Vec<_> = removed.chain(set).collect();
        // The ACL may take away the write permission that the other changes need.
        changes.sort_by_key(|(name, _)| name == ACCESS_ACL);
        Ok(changes)
    }
}

/// The group bits that the access ACL of `node` denies to the owning group.
fn mask_bits(node: &Node) -> io::Result<u32> {
    const OWNING_GROUP: [u8; 2] = 4_u16.to_le_bytes();
    let acl = match node.xattr(ACCESS_ACL) {
        Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => return Ok(0),
        acl => acl?.unwrap_or_default(),
    };
    // A version is followed by entries of a tag, the permissions and an id.
    let mut entries = acl.get(4..).unwrap_or_default().as_chunks::<8>().0.iter();
    let group = entries.find(|entry| entry[..2] == OWNING_GROUP);
    Ok(group.map_or(0, |entry| u32::from(!entry[2] & 7) << 3))
}

fn set_mode(copy: &Node, mode: u32) -> io::Result<()> {
    copy.set_mode(mode)?;
    took_effect(copy.now()?.mode == mode)
}

/// Some file systems report success for an attribute that they do not store.
fn took_effect(stored: bool) -> io::Result<()> {
    match stored {
        true => Ok(()),
        false => Err(io::Error::other("the file system stored another value")),
    }
}

/// The destination assigns some attributes to every file, such as an SELinux label. Those stay.
fn is_removable(name: &[u8]) -> bool {
    let prefixes = [
        "user.",
        "trusted.",
        "system.posix_acl_",
        "security.capability",
    ];
    prefixes.iter().any(|it| name.starts_with(it.as_bytes()))
}

fn read_xattrs(node: &Node, preserve: Preserve) -> io::Result<Xattrs> {
    let mut xattrs = Xattrs::new();
    if !preserve.xattrs {
        return Ok(xattrs);
    }
    for name in node.xattr_names()?.split(|byte| *byte == 0) {
        if name.is_empty() || (!preserve.nfs4_acls && name.starts_with(b"system.nfs4")) {
            continue;
        }
        // It may have been removed after the listing.
        xattrs.extend(node.xattr(name)?.map(|value| (name.to_vec(), value)));
    }
    Ok(xattrs)
}
