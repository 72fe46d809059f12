//! Bytes of files that are put whole, in one command: stored as other data is, before anything names them.

use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::limits::INLINE_BYTES_MAX;
use heliofs_proto::v1;

use super::upload::Uploader;
use super::upload::uploaded;
use crate::errno::{Errno, FsResult};
use crate::file::buffer::pieces::Frame;
use crate::file::buffer::stored::Stored;
use crate::write::Data;

/// Bytes that lie in the bucket. Dropped without a command that names them, they are deleted again.
#[derive(Clone, Debug)]
pub struct Placed {
    segment: Arc<Stored>,
    extent: v1::Extent,
}

impl Placed {
    /// For a command that is about to be proposed.
    pub fn name(&self) -> (v1::Segment, v1::Extent) {
        (self.segment.name(), self.extent.clone())
    }

    /// That command was refused, and will never take effect.
    pub fn refused(&self) {
        self.segment.refused();
    }
}

/// Stands for a file that has no inode yet.
const NEW_FILE: u64 = 0;

/// The content of a new file, for a command that commits it inline.
#[doc(hidden)]
pub struct Inlined<'a> {
    data: &'a Data,
    extents: Vec<v1::Extent>,
}

impl std::fmt::Debug for Inlined<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} inline extents", self.extents.len())
    }
}

impl Inlined<'_> {
    /// The extents for the command, which are encrypted if the volume is.
    pub fn extents(&self) -> Vec<v1::Extent> {
        self.extents.clone()
    }

    /// The command has created the file `ino`, whose data this client will move to the bucket.
    pub fn committed(self, ino: u64) {
        self.data.mover.committed(ino, &self.extents);
    }

    /// The cluster has rejected the command for its limits on inline data.
    pub fn rejected(self) {
        self.data.mover.rejected(NEW_FILE);
    }
}

impl Data {
    pub(crate) fn inline_whole(&self, bytes: &Bytes) -> FsResult<Option<Inlined<'_>>> {
        if self.mover.is_full(NEW_FILE) || !self.inline.admits(bytes.len() as u64) {
            return Ok(None);
        }
        let (store, mut extents) = (self.store(), Vec::new());
        for (index, block) in bytes.chunks(INLINE_BYTES_MAX).enumerate() {
            extents.push(store.encrypt_inline(v1::Extent {
                offset: (index * INLINE_BYTES_MAX) as u64,
                length: block.len() as u64,
                inline_bytes: bytes.slice_ref(block),
                ..v1::Extent::default()
            })?);
        }
        Ok(Some(Inlined {
            data: self,
            extents,
        }))
    }
}

impl Uploader {
    pub(crate) async fn place(
        self: &Arc<Self>,
        offset: u64,
        bytes: Vec<Bytes>,
    ) -> FsResult<Placed> {
        let length = bytes.iter().map(|piece| piece.len() as u64).sum();
        let frame = Frame {
            offset,
            pieces: bytes.into_iter().map(Into::into).collect(),
            length,
        };
        let memory = self.cx.coherence.budget.upload(frame.memory());
        let (segment, frames) = if length >= self.cx.options.segment_bytes {
            let _held = (self.upload_turns.acquire().await, memory);
            self.upload(vec![frame]).await?
        } else {
            let upload = self.packer.add(vec![frame], memory);
            self.pack();
            uploaded(upload).await?
        };
        let (frame, lead) = *frames.first().ok_or(Errno::IO)?;
        let extent = v1::Extent {
            offset,
            length,
            segment: segment.id(),
            frame: frame.0,
            frame_offset: lead,
            ..v1::Extent::default()
        };
        Ok(Placed { segment, extent })
    }
}
