//! Who may read a new copy of files that not everybody may read.

use heliofs_proto::v1::{self, AttrFlag, FsError, command::Op};
use meta_client::ClientError;

use super::{Error, Objects};

/// An upload has an attribute for each private source of a part, whose name begins like this.
const NOTE: &str = "object.private.";

/// The owner and the permissions of a private file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Private {
    uid: u32,
    gid: u32,
    mode: u32,
}

impl Private {
    /// What the copy has until it has its owner and its group.
    pub(super) const FIRST_MODE: u32 = 0o600;

    /// Returns `None` if everybody may read the file.
    pub(super) fn of(file: &v1::Attr) -> Option<Self> {
        // With an ACL, the bits of the group are only a mask.
        let has_acl = file.flags & AttrFlag::Acl as u32 != 0;
        let group = if has_acl { 0 } else { file.mode & 0o060 };
        (file.mode & 0o004 == 0).then_some(Self {
            uid: file.uid,
            gid: file.gid,
            mode: Self::FIRST_MODE | group,
        })
    }

    /// The name of its attribute in an upload, without `user.`.
    pub(super) fn note(self) -> String {
        format!("{NOTE}{}.{}.{}", self.uid, self.gid, self.mode)
    }

    pub(super) fn noted(name: &str) -> Option<Self> {
        let mut numbers = name.strip_prefix(NOTE)?.split('.').map(str::parse);
        let mut next = || numbers.next()?.ok();
        Some(Self {
            uid: next()?,
            gid: next()?,
            mode: next()?,
        })
    }
}

impl Objects {
    /// Gives the new `file` to those who could read its private `sources`. It stays the gateway's
    /// if they differ, or if the gateway's token may not give files away.
    pub(super) async fn hand_over(
        &self,
        file: &v1::Attr,
        sources: &[Private],
    ) -> Result<(), Error> {
        let common = sources.first();
        let Some(common) = common.filter(|first| sources.iter().all(|it| it == *first)) else {
            return Ok(());
        };
        let op = Op::SetAttr(v1::SetAttr {
            ino: file.ino,
            uid: Some(common.uid),
            gid: Some(common.gid),
            mode: Some(common.mode),
            ..v1::SetAttr::default()
        });
        match self.change(op).await {
            Ok(_) | Err(ClientError::Verdict(FsError::NotPermitted | FsError::Stale)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
