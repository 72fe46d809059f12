//! Bytes of files that are put whole, in one command: stored as other data is, before anything names them.

use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::v1;

use super::upload::Uploader;
use super::upload::uploaded;
use crate::buffer::pieces::Frame;
use crate::buffer::stored::Stored;
use crate::errno::{Errno, FsResult};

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
