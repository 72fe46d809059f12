//! Reads, compares and sets the owner, extended attributes, mode and times of a file.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use super::node::{Node, modified};
use super::{Preserve, doing};

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";

/// Linux limits each value, and the list of names, to this size.
const XATTR_BYTES_MAX: usize = 64 << 10;

type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// An extended attribute to set or, without a value, to remove.
type XattrChange<'a> = (Vec<u8>, Option<&'a [u8]>);

/// The attributes of a source file.
pub(super) struct Attributes {
    stat: Metadata,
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
        self.stat.is_file() && (self.stat.mode() & 0o6000 != 0 || has_capabilities)
    }

    /// Whether `copy` has these attributes. The access time does not count, because reading a file
    /// changes it.
    pub(super) fn are_on(&self, copy: &Node) -> io::Result<bool> {
        let now = copy.now()?;
        Ok(self.has_owner(&now)
            && self.mode_for(&now) == now.mode() & 0o7777
            && modified(&now) == modified(&self.stat)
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
            let what = format!("the owner {}:{}", self.stat.uid(), self.stat.gid());
            note(&what, self.set_owner(copy));
        }
        let changes = self.xattr_changes(copy)?;
        if !changes.is_empty() && !self.stat.is_symlink() {
            copy.allow_owner(0o200);
        }
        let mut lacks_acl = false;
        for (name, value) in changes {
            let done = match value {
                Some(value) => {
                    rustix::fs::setxattr(copy.path(), &*name, value, XattrFlags::empty())
                }
                None => rustix::fs::removexattr(copy.path(), &*name),
            };
            lacks_acl |= done.is_err() && name == ACCESS_ACL;
            let what = format!("the extended attribute {}", name.escape_ascii());
            note(&what, done.map_err(Into::into));
        }
        let now = copy.now()?;
        // With an ACL the group bits are its mask. Without it they would admit the whole group.
        let mode = self.mode_for(&now) & if lacks_acl { !0o070 } else { !0 };
        if now.mode() & 0o7777 != mode {
            note(&format!("the mode {mode:04o}"), set_mode(copy, mode));
        }
        if modified(&now) != modified(&self.stat) {
            note("the times", self.set_times(copy));
        }
        Ok(problems)
    }

    fn has_owner(&self, copy: &Metadata) -> bool {
        !self.preserve.owner || (copy.uid(), copy.gid()) == (self.stat.uid(), self.stat.gid())
    }

    /// The mode that `copy` should have. A program must not become set-ID for another owner.
    fn mode_for(&self, copy: &Metadata) -> u32 {
        if copy.is_symlink() {
            return copy.mode() & 0o7777;
        }
        let mut mode = self.stat.mode() & 0o7777 & !self.mask_bits;
        if !copy.is_dir() && copy.uid() != self.stat.uid() {
            mode &= !0o4000;
        }
        if !copy.is_dir() && copy.gid() != self.stat.gid() {
            mode &= !0o2000;
        }
        mode
    }

    fn set_owner(&self, copy: &Node) -> io::Result<()> {
        let chown = |user| std::os::unix::fs::chown(copy.path(), user, Some(self.stat.gid()));
        if let Err(error) = chown(Some(self.stat.uid())) {
            // A user who cannot give a file away can still give it to one of their groups.
            return chown(None).and(Err(error));
        }
        took_effect(self.has_owner(&copy.now()?))
    }

    fn set_times(&self, copy: &Node) -> io::Result<()> {
        let time = |(tv_sec, tv_nsec)| Timespec { tv_sec, tv_nsec };
        let times = Timestamps {
            last_access: time((self.stat.atime(), self.stat.atime_nsec())),
            last_modification: time(modified(&self.stat)),
        };
        rustix::fs::utimensat(CWD, copy.path(), &times, AtFlags::empty())?;
        // A file system may have coarser timestamps, but it must not clamp the date.
        took_effect(copy.now()?.mtime() == self.stat.mtime())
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
    let acl = match read_sized(|buffer| rustix::fs::getxattr(node.path(), ACCESS_ACL, buffer)) {
        Err(Errno::NOTSUP | Errno::NODATA) => return Ok(0),
        acl => acl?,
    };
    // A version is followed by entries of a tag, the permissions and an id.
    let mut entries = acl.get(4..).unwrap_or_default().chunks_exact(8);
    let group = entries.find(|entry| entry[..2] == OWNING_GROUP);
    Ok(group.map_or(0, |entry| u32::from(!entry[2] & 7) << 3))
}

fn set_mode(copy: &Node, mode: u32) -> io::Result<()> {
    copy.set_mode(mode)?;
    took_effect(copy.now()?.mode() & 0o7777 == mode)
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
    let path = node.path();
    let names = match read_sized(|buffer| rustix::fs::listxattr(&path, buffer)) {
        // JuiceFS reports the second for some files that have none.
        Err(Errno::NOTSUP | Errno::NODATA) => return Ok(xattrs),
        names => names?,
    };
    for name in names.split(|byte| *byte == 0) {
        if name.is_empty() || (!preserve.nfs4_acls && name.starts_with(b"system.nfs4")) {
            continue;
        }
        match read_sized(|buffer| rustix::fs::getxattr(&path, name, buffer)) {
            // It was removed after the listing.
            Err(Errno::NODATA) => {}
            value => drop(xattrs.insert(name.to_vec(), value?)),
        }
    }
    Ok(xattrs)
}

/// Tries a small buffer first, because the kernel allocates and clears as much as it is offered.
fn read_sized(read: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    let with = |bytes| {
        let mut buffer = vec![0; bytes];
        let length = read(&mut buffer)?;
        buffer.truncate(length);
        Ok(buffer)
    };
    match with(1024) {
        Err(Errno::RANGE) => with(XATTR_BYTES_MAX),
        found => found,
    }
}
