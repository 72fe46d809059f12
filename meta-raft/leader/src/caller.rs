//! Who is at the other end of a stream, and what his token lets him ask for. Which commands there are for whom:
//! [`crate::reads::refuse_command`].

use bytes::Bytes;
use futures::future::BoxFuture;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, FsError, TokenKind, command::Op, maintain::Ask, request::Body};
use tonic::Status;

/// The holder of a token that was good when he called.
pub trait Caller: Send + Sync {
    /// The token's name; empty: the nodes' own.
    fn name(&self) -> &str;

    /// What the token is good for.
    fn rights(&self) -> &Rights;

    /// Errors: the mount that says `hello` can't show the directory that the token opens.
    fn check_directory(&self, hello: &v1::Hello) -> Result<(), Status>;

    /// What only the one who began a session can say of it.
    fn proof(&self, volume: VolumeId, session: u64) -> Bytes;

    /// Whether he may go on with a session.
    fn may_resume(&self, volume: VolumeId, session: u64, proof: &[u8]) -> bool;

    /// Ends when the token is no longer good for the same; says why.
    fn lapsed(&self) -> BoxFuture<'_, Status>;
}

/// What a token is good for.
#[derive(Clone, PartialEq, Debug)]
pub struct Rights {
    /// Which calls it is for.
    pub kind: TokenKind,
    /// With kind `Volume` or `Replication`. For the latter, 0 means all volumes.
    pub volume: VolumeId,
    /// All that there is of the volume for its holder; `None`: everything.
    pub directory: Option<Ino>,
    /// Nothing may be changed.
    pub read_only: bool,
    /// What a mount must heed.
    pub flags: v1::MountFlags,
}

impl Rights {
    /// Those of the nodes.
    pub fn all() -> Self {
        Self {
            kind: TokenKind::Admin,
            volume: VolumeId(0),
            directory: None,
            read_only: false,
            flags: v1::MountFlags::default(),
        }
    }

    /// Those of a token that an operator has made.
    pub fn of(token: &v1::AccessToken) -> Self {
        match token.purpose() {
            TokenKind::Admin => Self::all(),
            kind => Self {
                kind,
                volume: VolumeId(token.volume),
                directory: (token.directory != 0).then_some(Ino(token.directory)),
                read_only: token.read_only || kind == TokenKind::Replication,
                flags: token.mount.unwrap_or_default(),
            },
        }
    }

    /// Everything is allowed.
    pub fn is_admin(&self) -> bool {
        self.kind == TokenKind::Admin
    }

    /// Whether the holder may know that this volume exists.
    pub fn sees(&self, volume: VolumeId) -> bool {
        self.sees_all() || self.volume == volume
    }

    /// Whether the token is not limited to one volume.
    pub fn sees_all(&self) -> bool {
        self.kind != TokenKind::Volume && self.volume == VolumeId(0)
    }

    /// The volume's record with only the credentials that the holder may have. Every response
    /// that carries a record's secrets must pass through here.
    pub fn disclose(&self, mut volume: v1::Volume) -> v1::Volume {
        if self.read_only {
            volume.restrict_to_reading();
        }
        volume.fence = self.disclose_fence(volume.fence);
        volume
    }

    /// Whoever can write to the fence store decides which region writes the volume. A mirror
    /// only learns where it is, so that a promotion cannot overlook it.
    pub fn disclose_fence(&self, mut fence: Option<v1::FenceStore>) -> Option<v1::FenceStore> {
        match self.kind {
            TokenKind::Admin => {}
            TokenKind::Replication => fence.as_mut()?.withhold_secret(),
            TokenKind::Volume | TokenKind::Metrics | TokenKind::Proxy => return None,
        }
        fence
    }

    /// Why this is not done for the holder; `None`: it may be.
    pub(crate) fn refuse(&self, body: &Body) -> Option<FsError> {
        refuse_with(body, self.is_admin(), self.read_only)
    }
}

fn refuse_with(body: &Body, is_admin: bool, is_read_only: bool) -> Option<FsError> {
    match body {
        // Limits are set by those whom they do not limit.
        Body::Command(command) => {
            let limits = matches!(&command.op, Some(Op::QuotaSet(_) | Op::QuotaRemove(_)));
            (limits && !is_admin).then_some(FsError::NotPermitted)
        }
        Body::TakeCopies(ask) if ask.demand.is_some() => None,
        // Both report what was done in a bucket.
        Body::TakeDeletions(_) | Body::TakeCopies(_) => is_read_only.then_some(FsError::ReadOnly),
        Body::Maintain(ask) => match &ask.ask {
            Some(
                Ask::TakeSparse(_)
                | Ask::PinView(_)
                | Ask::ReadView(_)
                | Ask::FindInline(_)
                | Ask::ListInline(_)
                | Ask::ReadInline(_),
            ) => is_read_only.then_some(FsError::ReadOnly),
            Some(
                Ask::ListSegments(_)
                | Ask::Surveyed(_)
                | Ask::CheckSegments(_)
                | Ask::FindExtents(_)
                | Ask::CheckRecords(_)
                | Ask::ListQuotas(_)
                | Ask::StoreAll(_),
            )
            | None => None,
        },
        Body::Lookup(_)
        | Body::GetAttr(_)
        | Body::Open(_)
        | Body::Release(_)
        | Body::ReadDir(_)
        | Body::ReadLink(_)
        | Body::GetXattr(_)
        | Body::ListXattr(_)
        | Body::GetExtents(_)
        | Body::StatFs(_)
        | Body::Walk(_)
        | Body::Find(_)
        | Body::ListKeys(_)
        | Body::Lock(_)
        | Body::TestLock(_)
        | Body::ReleaseLocks(_)
        | Body::Summary(_)
        | Body::Stored(_)
        | Body::Unflushed(_)
        | Body::Flushed(_)
        | Body::Reclaim(_)
        | Body::ReturnReadLease(_)
        | Body::ReturnLease(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_admins_set_limits_and_readers_report_nothing() {
        let quota = Body::Command(v1::Command {
            op: Some(Op::QuotaSet(v1::QuotaSet::default())),
            ..Default::default()
        });
        assert_eq!(refuse_with(&quota, true, false), None);
        assert_eq!(
            refuse_with(&quota, false, false),
            Some(FsError::NotPermitted)
        );
        let sparse = Body::Maintain(v1::Maintain {
            ask: Some(Ask::TakeSparse(v1::TakeSparse::default())),
        });
        for body in [
            Body::TakeDeletions(v1::TakeDeletions::default()),
            Body::TakeCopies(v1::TakeCopies::default()),
            sparse,
        ] {
            assert_eq!(refuse_with(&body, false, false), None);
            assert_eq!(refuse_with(&body, false, true), Some(FsError::ReadOnly));
        }
    }
}
