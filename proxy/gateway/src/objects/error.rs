//! Why there is no answer, whatever the protocol.

use heliofs_proto::v1::FsError;
use heliofs_vfs::Errno;
use meta_client::ClientError;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No directory stands for it.
    #[error("the bucket does not exist")]
    NoBucket,
    /// It was to be made.
    #[error("the bucket already exists")]
    BucketExists,
    /// It was to be removed.
    #[error("the bucket is not empty")]
    BucketNotEmpty,
    /// No file has this key.
    #[error("the object does not exist")]
    NotFound,
    /// No file can have this key.
    #[error("{0}")]
    BadName(&'static str),
    /// `a/b` can't be where `a` is an object.
    #[error("a parent directory of the key is an existing object or a symbolic link")]
    ParentIsObject,
    /// `a` can't be where `a/b` is.
    #[error("this key names a directory that has files, a quota or a token")]
    IsDirectory,
    /// A condition does not hold.
    #[error("the object does not match the request's precondition")]
    NotAsExpected,
    /// It was completed or given up, or never began.
    #[error("the multipart upload does not exist")]
    NoUpload,
    /// A part that was not uploaded, or not so.
    #[error("part {0} was not uploaded, or has a different ETag")]
    NoPart(u32),
    /// Only the last part may be small.
    #[error("part {0} is too small")]
    SmallPart(u32),
    /// One command can't name all the places where its bytes are.
    #[error("the object has too many extents")]
    TooManyParts,
    /// More than one request may bring.
    #[error("a request can carry at most 5 GiB: use a multipart upload for larger objects")]
    TooLarge,
    /// Too many transfers are under way.
    #[error("the gateway has too many transfers in progress: try again")]
    Busy,
    /// The body ended early.
    #[error("the body ended early: {0}")]
    Broken(String),
    /// The volume takes no changes.
    #[error("the volume is read-only on this gateway")]
    ReadOnly,
    /// A limit of the volume.
    #[error("not enough free space: {0}")]
    NoRoom(&'static str),
    /// The cluster or the bucket is away. May be tried again.
    #[error("temporarily unavailable: {0}")]
    Unavailable(String),
    /// It should not happen.
    #[error("{0}")]
    Failed(String),
}

impl From<FsError> for Error {
    fn from(verdict: FsError) -> Self {
        match verdict {
            FsError::NotFound | FsError::Stale => Self::NotFound,
            FsError::NotDirectory => Self::ParentIsObject,
            FsError::IsDirectory => Self::IsDirectory,
            FsError::Exists | FsError::Changed => Self::NotAsExpected,
            FsError::NameTooLong => Self::BadName("a part of the key is longer than 255 bytes"),
            FsError::TooBig | FsError::Range => {
                Self::BadName("a metadata name or value is too long")
            }
            FsError::ReadOnly | FsError::NotPermitted => Self::ReadOnly,
            FsError::NoSpace => Self::NoRoom("the volume is full"),
            FsError::QuotaExceeded => Self::NoRoom("a quota is exceeded"),
            // Ids of a session that is over: what was stored under them is lost, and the client has it still.
            FsError::SegmentFenced | FsError::Busy => {
                Self::Unavailable("the cluster requested a retry".to_owned())
            }
            // A copy exceeds the limit on inline appends, until those have been moved.
            FsError::NotSupported => {
                Self::Unavailable("the source's latest writes cannot be copied yet".to_owned())
            }
            other => Self::Failed(other.as_str_name().to_owned()),
        }
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Verdict(verdict) => verdict.into(),
            ClientError::Invalid(_) => Self::Failed(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        match errno {
            Errno::NOSPC => Self::NoRoom("the volume is full"),
            Errno::ROFS => Self::ReadOnly,
            _ => Self::Unavailable(format!("cannot write to the volume's bucket: {errno}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_over_the_limit_on_inline_appends_may_be_retried() {
        let error = Error::from(ClientError::Verdict(FsError::NotSupported));
        assert!(matches!(error, Error::Unavailable(_)), "{error}");
    }
}
