//! Creates the inodes of a copy, and gives them their attributes.

use bytes::Bytes;
use heliofs_proto::limits::NAME_BYTES_MAX;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, Attr, AttrFlag, FileKind, FsError, set_time};
use meta_client::{ClientError, Session};

use super::cloner::Kind;
use super::source::Source;
use crate::volume::snapshot::access::{self, ACCESS_ACL, Xattrs};

/// A copy is closed to others until it is complete. It gets its own mode at the end.
const UNFINISHED_MODE: u32 = 0o700;

const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

type Result<T, E = ClientError> = std::result::Result<T, E>;

/// See the module.
pub(super) struct Target<'a> {
    pub(super) session: &'a Session,
    pub(super) kind: Kind<'a>,
}

impl Target<'_> {
    fn root(&self) -> v1::Caller {
        v1::Caller {
            uid: 0,
            gid: 0,
            pid: std::process::id(),
            snapshot: matches!(self.kind, Kind::Snapshot { .. }),
            ..v1::Caller::default()
        }
    }

    fn owner(&self, original: &Attr) -> v1::Caller {
        v1::Caller {
            uid: original.uid,
            gid: original.gid,
            ..self.root()
        }
    }

    /// Commits `op` as root.
    pub(super) async fn change(&self, op: Op) -> Result<v1::Reply> {
        self.session.mutate(self.root(), op).await
    }

    /// Gives `ino`, the copy of `original`, a further name.
    pub(super) async fn link(
        &self,
        original: &Attr,
        ino: u64,
        parent: u64,
        name: &Bytes,
    ) -> Result<()> {
        let name = name.clone();
        let link = Op::Link(v1::Link { ino, parent, name });
        self.session
            .mutate(self.owner(original), link)
            .await
            .map(drop)
    }

    /// Removes a tree that nobody is to find in the trash.
    pub(super) async fn remove(&self, parent: u64, name: &Bytes) -> Result<()> {
        let remove = |parent, name| Op::RemoveTree(v1::RemoveTree { parent, name });
        let reply = self.change(remove(parent, name.clone())).await?;
        // A tree that was put into the trash has another parent there, and this name.
        let kept = reply
            .attr
            .filter(|attr| attr.nlink > 0 && attr.parent != parent);
        if let Some(attr) = kept {
            let mut kept = format!("{parent}-{}-", attr.ino).into_bytes();
            kept.extend_from_slice(name);
            kept.truncate(NAME_BYTES_MAX);
            self.change(remove(attr.parent, kept.into())).await?;
        }
        Ok(())
    }

    pub(super) async fn create(
        &self,
        source: &Attr,
        parent: u64,
        name: &Bytes,
        symlink_target: Bytes,
    ) -> Result<Attr> {
        let create = Op::Create(v1::Create {
            parent,
            name: name.clone(),
            kind: source.kind() as i32,
            mode: UNFINISHED_MODE,
            umask: 0,
            rdev: source.rdev,
            symlink_target,
            exclusive: true,
            ..v1::Create::default()
        });
        let made = self.session.mutate(self.owner(source), create).await?.attr;
        let made = made.unwrap_or_default();
        self.disinherit(source, &made).await?;
        Ok(made)
    }

    /// Removes the ACLs, group and setgid bit that a new inode inherited from its directory. They
    /// would give the source's group permissions to other people. Below the top of a copy, only
    /// the group and that bit can be inherited, because directories get their ACLs last.
    async fn disinherit(&self, source: &Attr, made: &Attr) -> Result<()> {
        if made.flags & AttrFlag::Acl as u32 != 0 {
            for name in [ACCESS_ACL, DEFAULT_ACL] {
                let remove = Op::RemoveXattr(v1::RemoveXattr {
                    ino: made.ino,
                    name: Bytes::from_static(name),
                    as_owner: false,
                });
                match self.change(remove).await {
                    Ok(_) | Err(ClientError::Verdict(FsError::NoAttribute)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        let is_setgid = made.mode & libc::S_ISGID != 0;
        if is_setgid || made.gid != source.gid {
            let set = Op::SetAttr(v1::SetAttr {
                ino: made.ino,
                gid: Some(source.gid),
                mode: is_setgid.then_some(UNFINISHED_MODE),
                ..v1::SetAttr::default()
            });
            self.change(set).await?;
        }
        Ok(())
    }

    /// Sets the extended attributes, ACLs, mode and times. The owner is whom the inode was created
    /// for, because setting it again would clear setuid.
    pub(super) async fn dress(
        &self,
        source: &Source<'_>,
        original: &Attr,
        copy: u64,
        instead_of_acl: Option<&Xattrs>,
    ) -> Result<()> {
        let mut xattrs = instead_of_acl.cloned().unwrap_or_default();
        if original.flags & AttrFlag::Xattr as u32 != 0 {
            for name in source.xattr_names(original.ino).await? {
                let is_dropped = access::is_saved(&name) && !matches!(self.kind, Kind::Restore(_));
                if is_dropped || (instead_of_acl.is_some() && name == ACCESS_ACL) {
                    continue;
                }
                let value = source.xattr(original.ino, name.clone()).await?;
                xattrs.extend(value.map(|value| (name, value)));
            }
        }
        for (name, value) in xattrs {
            let set = Op::SetXattr(v1::SetXattr {
                ino: copy,
                name,
                value,
                ..v1::SetXattr::default()
            });
            self.change(set).await?;
        }
        let at = |nanos| {
            Some(v1::SetTime {
                to: Some(set_time::To::Nanos(nanos)),
            })
        };
        let set = Op::SetAttr(v1::SetAttr {
            ino: copy,
            mode: (original.kind() != FileKind::Symlink).then_some(original.mode),
            atime: at(original.atime),
            mtime: at(original.mtime),
            ..v1::SetAttr::default()
        });
        self.change(set).await.map(drop)
    }
}
