//! Keeps a snapshot as private as its source.
//!
//! A directory is protected by its ancestors as well as by its own mode, but its snapshot is stored
//! below `/.snapshots`. The snapshot's top directory therefore admits only users who certainly could
//! reach the source. Group membership is unknown here, so a doubtful case is denied. The original
//! permissions are kept in `trusted.*` attributes, and a clone of the snapshot gets them back.

use bytes::Bytes;
use heliofs_proto::v1::{Attr, AttrFlag};
use heliofs_sdk::{Error, Result};

use crate::volume::clone::source::Source;

/// The attribute that holds an inode's access ACL.
pub(crate) const ACCESS_ACL: &[u8] = b"system.posix_acl_access";

/// The source's owner and octal mode, such as `1000 755`, if the snapshot is more restricted.
const SAVED_MODE: &[u8] = b"trusted.heliofs.mode";

/// The source's access ACL in that case.
const SAVED_ACL: &[u8] = b"trusted.heliofs.acl";

/// Tags of ACL entries. Source: linux/posix_acl.h.
const ACL_OWNER: u8 = 0x01;
const ACL_NAMED_GROUP: u8 = 0x08;
const ACL_OTHER: u8 = 0x20;

const SEARCH: u32 = 0o1;

/// Search alone does not make a directory public: mode 0711 hides children with unknown names.
const LIST_AND_SEARCH: u32 = 0o5;

/// Extended attributes by name and value.
pub(crate) type Xattrs = Vec<(Bytes, Bytes)>;

/// The permissions of the top directory of a copy.
pub(crate) struct Top {
    /// The source's attributes, with the owner and mode that the copy gets.
    pub(crate) attr: Attr,
    /// If set, the copy gets these attributes in place of the source's access ACL.
    pub(crate) instead_of_acl: Option<Xattrs>,
}

/// Whether an attribute describes one snapshot, and must not be copied along with it.
pub(crate) fn is_saved(name: &[u8]) -> bool {
    [SAVED_MODE, SAVED_ACL, super::layout::ROTATED].contains(&name)
}

async fn xattr(reader: &Source<'_>, of: &Attr, name: &'static [u8]) -> Result<Option<Bytes>> {
    let name = Bytes::from_static(name);
    Ok(reader.xattr(of.ino, name).await?)
}

/// The permission bits that a directory grants to every member of its group, and to every user.
/// Its owner is left out, because an owner can change the mode.
fn guaranteed(mode: u32, acl: &[u8]) -> (u32, u32) {
    let (mut group, mut all) = (mode >> 3 & 7, mode & 7);
    let (entries, _) = acl.get(4..).unwrap_or_default().as_chunks::<8>();
    for &[tag, _, permissions, ..] in entries {
        match tag {
            ACL_OWNER => {}
            ACL_NAMED_GROUP | ACL_OTHER => all &= u32::from(permissions),
            _ => group &= u32::from(permissions),
        }
    }
    (group, all & group)
}

/// For a snapshot of `source`. `ancestors` are the directories between the root and `source`.
pub(crate) async fn restricted(
    reader: &Source<'_>,
    source: &Attr,
    ancestors: &[Attr],
) -> Result<Top> {
    let acl = xattr(reader, source, ACCESS_ACL).await?;
    let mut attr = *source;
    for ancestor in ancestors {
        let its_acl = xattr(reader, ancestor, ACCESS_ACL).await?;
        let (group, all) = guaranteed(ancestor.mode, &its_acl.unwrap_or_default());
        if all & LIST_AND_SEARCH == LIST_AND_SEARCH {
            continue;
        }
        // With an ACL, the group bits also stand for named users and groups.
        let admits_group = acl.is_none()
            && ancestor.gid == source.gid
            && group & LIST_AND_SEARCH == LIST_AND_SEARCH;
        attr.mode &= if admits_group { !0o007 } else { !0o077 };
        // Clearing the owner's bits instead would lock out an owner who is in the group.
        if ancestor.uid != source.uid && all & SEARCH == 0 {
            attr.uid = 0;
        }
    }
    let instead_of_acl = (attr != *source).then(|| {
        let mode = format!("{} {:o}", source.uid, source.mode);
        let mut saved = vec![(Bytes::from_static(SAVED_MODE), mode.into())];
        saved.extend(acl.map(|acl| (Bytes::from_static(SAVED_ACL), acl)));
        saved
    });
    Ok(Top {
        attr,
        instead_of_acl,
    })
}

/// For a clone of `source`: undoes [`restricted`] if `source` is the top of a snapshot.
pub(crate) async fn original(reader: &Source<'_>, source: &Attr) -> Result<Top> {
    let saved = match source.flags & AttrFlag::Snapshot as u32 {
        0 => None,
        _ => xattr(reader, source, SAVED_MODE).await?,
    };
    let Some(saved) = saved else {
        return Ok(Top {
            attr: *source,
            instead_of_acl: None,
        });
    };
    let (uid, mode) = parse(&saved).ok_or_else(|| {
        Error::new("the snapshot's attribute trusted.heliofs.mode is damaged")
            .hint("copy the snapshot with `cp -a`, then set the owner and mode of the copy")
    })?;
    let acl = xattr(reader, source, SAVED_ACL).await?;
    let acl = acl.map(|acl| (Bytes::from_static(ACCESS_ACL), acl));
    Ok(Top {
        attr: Attr {
            uid,
            mode,
            ..*source
        },
        instead_of_acl: Some(acl.into_iter().collect()),
    })
}

fn parse(saved: &[u8]) -> Option<(u32, u32)> {
    let (uid, mode) = std::str::from_utf8(saved).ok()?.split_once(' ')?;
    Some((uid.parse().ok()?, u32::from_str_radix(mode, 8).ok()?))
}
