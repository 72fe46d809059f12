//! Finds the holes of a file, for `lseek` and for the space that `fallocate` promises.

use std::ops::Range;

use super::Kernel;
use super::content::Seek;
use crate::errno::{Errno, FsResult};
use crate::file::buffer::extents::Run;
use crate::file::handle::FileHandle;
use crate::file::inode::Inode;

impl Kernel {
    /// The committed data or hole at `offset`. `None`: the file ends before that. The extents stay
    /// cached, so a walk through a file fetches each of them once.
    async fn run_at(&self, inode: &Inode, offset: u64) -> FsResult<Option<Run>> {
        let _wanted = inode.want_extents(offset..offset.saturating_add(1));
        loop {
            if let Some(content) = &inode.state().content {
                if offset >= content.size {
                    return Ok(None);
                }
                if let Some(run) = content.extents.run_at(offset) {
                    let end = run.end.min(content.size);
                    return Ok(Some(Run { end, ..run }));
                }
            }
            self.data.reader.fetch_extents(inode, offset).await?;
        }
    }

    pub(crate) async fn seek(&self, file: &FileHandle, offset: u64, seek: Seek) -> FsResult<u64> {
        let inode = &file.inode;
        if self.cx.coherence.views.may_be_mapped(inode.ino) {
            // Any hole may have data in a mapping, which `cp` would leave out.
            let size = self.names.get_attr(inode.ino).await?.attr.size;
            return match seek {
                _ if offset >= size => Err(Errno::NXIO),
                Seek::Data => Ok(offset),
                Seek::Hole => Ok(size),
            };
        }
        self.data.flush(inode).await?;
        self.outbox.settled(&[inode.ino]).await?;
        let mut at = offset;
        while let Some(run) = self.run_at(inode, at).await? {
            if run.is_data == (seek == Seek::Data) {
                return Ok(at);
            }
            at = run.end;
        }
        // The end of the file counts as a hole.
        (seek == Seek::Hole && at > offset)
            .then_some(at)
            .ok_or(Errno::NXIO)
    }

    /// Fails if the holes in `range` could not be filled now. A mapping has no other way to learn
    /// of a full volume or quota. The file must be flushed.
    pub(super) async fn check_space(&self, inode: &Inode, range: Range<u64>) -> FsResult<()> {
        let (mut at, mut needed) = (range.start, range.end - range.start);
        let reservations = &self.data.reservations;
        if reservations.is_unlimited(inode) {
            return Ok(());
        }
        while at < range.end
            && let Some(run) = self.run_at(inode, at).await?
        {
            if run.is_data {
                needed -= run.end.min(range.end) - at;
            }
            at = run.end;
        }
        reservations.check_fit(inode, needed).await
    }
}
