//! Compares who may look into two directories.

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use meta_client::{ClientError, Session};

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";

/// The permissions to read and to search.
const GROUP: u32 = 0o050;
const OTHERS: u32 = 0o005;

/// The permissions of a directory.
pub(super) struct Access {
    uid: u32,
    gid: u32,
    mode: u32,
    acl: Option<Bytes>,
}

impl Access {
    pub(super) async fn of(session: &Session, ino: u64) -> Result<Self, ClientError> {
        let (attr, _) = session.get_attr(Ino(ino)).await?;
        let (acl, _) = session.try_get_xattr(Ino(ino), ACCESS_ACL.into()).await?;
        Ok(Self {
            uid: attr.uid,
            gid: attr.gid,
            mode: attr.mode & (GROUP | OTHERS),
            acl,
        })
    }

    /// Whether this may let somebody in whom `other` keeps out.
    pub(super) fn admits_more_than(&self, other: &Self) -> bool {
        if other.mode == GROUP | OTHERS && other.acl.is_none() {
            return false;
        }
        self.mode & !other.mode != 0
            || ![0, other.uid].contains(&self.uid)
            || self.mode != 0 && (self.gid, &self.acl) != (other.gid, &other.acl)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wider_mode_or_another_acl_admits_more() {
        let access = |mode, acl: Option<&'static str>| Access {
            uid: 1,
            gid: 1,
            mode,
            acl: acl.map(Bytes::from),
        };
        for (existing, removed, is_more) in [
            (access(0o055, None), access(0o011, None), true),
            (access(0o050, Some("a")), access(0o050, None), true),
            (access(0o055, None), access(0o055, Some("a")), true),
            (access(0o050, Some("a")), access(0o050, Some("a")), false),
            (access(0o055, Some("a")), access(0o055, None), false),
            (access(0, None), access(0o050, Some("a")), false),
        ] {
            assert_eq!(existing.admits_more_than(&removed), is_more);
        }
    }
}
