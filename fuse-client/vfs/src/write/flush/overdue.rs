//! Learns the outcome of a commit that has timed out, before the file's next commit.
//!
//! Repeating it blindly could overwrite what another client has written since, or store appends
//! twice.

use heliofs_proto::error::FsError;
use heliofs_proto::v1;
use meta_client::{ClientError, OverdueReply};

use super::{Applied, FilePart, Flushed};
use crate::cache::meta_cache::position_of;
use crate::file::buffer::batches::OverdueCommit;
use crate::file::inode::Inode;
use crate::write::Data;

/// The commit of `parts` has timed out.
pub(super) fn remember(parts: &[FilePart<'_>], reply: &OverdueReply) {
    for (index, part) in parts.iter().enumerate() {
        part.inode.state().data.timed_out(OverdueCommit {
            reply: reply.clone(),
            index,
            extents: part.extents.clone(),
            pieces: part.pieces.clone(),
        });
    }
}

impl Data {
    /// Fails the files whose last commit still has no outcome. The caller holds `changing`.
    pub(super) async fn wait_for_overdue(&self, files: &mut [Flushed<'_>]) {
        let (mut places, mut replies) = (Vec::new(), Vec::new());
        for (place, file) in files.iter().enumerate() {
            let state = file.inode.state();
            if let Some(commit) = &state.data.batches().overdue {
                places.push(place);
                replies.push(commit.reply.clone().wait());
            }
        }
        let replies = futures::future::join_all(replies).await;
        for (place, reply) in places.into_iter().zip(replies) {
            let inode = files[place].inode;
            if let Err(error) = self.resolve_overdue(inode, reply) {
                files[place].outcome = Err(self.refused(inode, None, &error));
            }
        }
    }

    fn resolve_overdue(
        &self,
        inode: &Inode,
        reply: Result<Option<v1::Reply>, ClientError>,
    ) -> Result<(), ClientError> {
        if let Err(error @ ClientError::Unknown { .. }) = &reply {
            return Err(error.clone());
        }
        let Some(commit) = inode.state().data.take_overdue() else {
            // The buffer was dropped meanwhile.
            return Ok(());
        };
        // If the session has ended, the next one commits the data only to an unchanged file.
        let reply = reply?.unwrap_or_default();
        let file = reply.files.get(commit.index);
        let Some(file) = file.filter(|it| it.error() == FsError::None) else {
            inode.state().data.not_committed();
            return Ok(());
        };
        let attr = file.attr.ok_or_else(|| {
            ClientError::Invalid("the reply to a commit lacks a file's attributes".to_owned())
        })?;
        if self.inline.has_small_data() {
            self.mover.committed(inode.ino, &commit.extents);
        }
        // What is cached may be older or newer than the reply, so it is fetched again.
        let (cache, at) = (&self.cx.coherence.cache, position_of(reply.position));
        cache.attr_changed(inode.ino, at);
        cache.pages_moved(inode.ino, u64::MAX, attr.data_seq);
        let applied = Applied {
            extents: &commit.extents,
            batches: &commit.pieces,
            attr: &attr,
            at,
            current: false,
        };
        let mut state = inode.state();
        state.forget();
        self.leave_buffer(inode, &mut state, applied);
        Ok(())
    }
}
