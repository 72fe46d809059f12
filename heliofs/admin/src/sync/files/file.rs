//! [`File`]: an open regular file of this machine or of a volume. All methods block.

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use bytes::Bytes;
use heliofs_proto::v1::LockKind;
use heliofs_sdk::internal::blocking::OpenFile;
use heliofs_vfs::fs::attr::{AttrChange, SetTime};
use heliofs_vfs::fs::data::Seek;
use rustix::fs::{Advice, SeekFrom};

use super::Stat;

#[derive(Clone, Debug)]
pub(crate) enum File {
    Local(Arc<fs::File>),
    Volume(Arc<OpenFile>),
}

impl File {
    /// The current attributes of a file that is being read.
    pub(crate) fn stat(&self) -> io::Result<Stat> {
        Ok(match self {
            Self::Local(file) => Stat::local(&file.metadata()?),
            Self::Volume(file) => Stat::in_volume(&file.inode, &file.inode.committed_attr()?),
        })
    }

    /// Errors: `UnexpectedEof` if the file ends before the range does.
    pub(crate) fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        match self {
            Self::Local(file) => {
                let mut bytes = vec![0; length];
                file.read_exact_at(&mut bytes, offset)?;
                Ok(bytes.into())
            }
            Self::Volume(file) => Some(file.read_at(offset, length)?)
                .filter(|bytes| bytes.len() == length)
                .ok_or_else(|| io::ErrorKind::UnexpectedEof.into()),
        }
    }

    pub(crate) fn write(&self, offset: u64, bytes: Bytes) -> io::Result<()> {
        match self {
            Self::Local(file) => file.write_all_at(&bytes, offset),
            Self::Volume(file) => file.write_at(offset, bytes),
        }
    }

    pub(crate) fn set_len(&self, length: u64) -> io::Result<()> {
        match self {
            Self::Local(file) => file.set_len(length),
            Self::Volume(file) => file.set_len(length),
        }
    }

    pub(crate) fn set_modified(&self, nanos: i64) -> io::Result<()> {
        let distance = Duration::from_nanos(nanos.unsigned_abs());
        match self {
            Self::Local(file) if nanos < 0 => file.set_modified(UNIX_EPOCH - distance),
            Self::Local(file) => file.set_modified(UNIX_EPOCH + distance),
            Self::Volume(file) => file.inode.set_attr(AttrChange {
                mtime: Some(SetTime::At(nanos)),
                ..AttrChange::default()
            }),
        }
    }

    /// In a volume, small files that are flushed at the same time share objects.
    pub(crate) fn sync_all(&self) -> io::Result<()> {
        match self {
            Self::Local(file) => file.sync_all(),
            Self::Volume(file) => file.sync(),
        }
    }

    /// Makes the kernel forget the file's clean pages.
    pub(crate) fn drop_pages(&self) -> io::Result<()> {
        if let Self::Local(file) = self {
            rustix::fs::fadvise(file, 0, None, Advice::DontNeed)?;
        }
        Ok(())
    }

    pub(crate) fn seek(&self, offset: u64, to: Seek) -> io::Result<u64> {
        match (self, to) {
            (Self::Local(file), Seek::Data) => Ok(rustix::fs::seek(file, SeekFrom::Data(offset))?),
            (Self::Local(file), Seek::Hole) => Ok(rustix::fs::seek(file, SeekFrom::Hole(offset))?),
            (Self::Volume(file), _) => file.seek(offset, to),
        }
    }

    /// Keeps a concurrent run from removing this temporary file as a leftover. Without the lock, the
    /// worst outcome is that the rename fails.
    pub(crate) fn claim(&self) {
        let locked = match self {
            Self::Local(file) => file.try_lock().map_err(io::Error::from),
            Self::Volume(file) => file.try_lock(LockKind::Write),
        };
        if let Err(error) = locked {
            tracing::debug!(%error, "cannot lock a temporary file");
        }
    }

    /// Whether a run that is still alive has called [`File::claim`].
    pub(crate) fn is_claimed(&self) -> bool {
        let locked = match self {
            Self::Local(file) => file.try_lock_shared().map_err(io::Error::from),
            Self::Volume(file) => file.try_lock(LockKind::Read),
        };
        locked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}
