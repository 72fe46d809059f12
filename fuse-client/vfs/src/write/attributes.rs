//! Buffers the attributes of a new file, and commits them when no data carries them.

use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::v1::{self, SpaceLimits};
use meta_client::ClientError;

use crate::file::inode::Inode;
use crate::file::unflushed::attributes::may_wait;
use crate::types::{AttrChange, Caller};
use crate::write::Data;

impl Data {
    /// This mount has created the file and has it open.
    pub(crate) fn created(&self, inode: &Inode) {
        if self.cx.buffers_attributes()
            && self.inline.has_feature_version(Feature::BufferedAttributes)
        {
            inode.state().data.created();
        }
    }

    /// Buffers a change of a file that shows `attr`. Returns false if it needs a commit of its own.
    pub(crate) fn buffer_attributes(
        &self,
        inode: &Arc<Inode>,
        change: &AttrChange,
        attr: &v1::Attr,
        caller: Caller,
    ) -> bool {
        let (session, now) = (self.cx.session(), self.cx.now());
        let changes_payer = change.uid.is_some_and(|uid| uid != attr.uid)
            || change.gid.is_some_and(|gid| gid != attr.gid);
        let limits = self.cx.space.of(session.id()).limits;
        let has_no_quotas = matches!(limits, Some(SpaceLimits::Unlimited | SpaceLimits::Capacity));
        if !may_wait(change, attr, now) || changes_payer && !has_no_quotas {
            return false;
        }
        let Some((committed, _)) = self.cx.coherence.cache.attr(inode.ino) else {
            return false;
        };
        let mut state = inode.state();
        // The changelog names one user for all of them.
        let is_of_another_user = state
            .data
            .attributes()
            .is_some_and(|it| it.user != caller.uid);
        if !state.data.is_new() || is_of_another_user {
            return false;
        }
        if let Some(buffer) = self.cx.coherence.inodes.shared.get() {
            state.data.share_in(buffer);
        }
        let is_first = state.data.is_empty();
        if is_first {
            state.begin_writing(session.seen(), self.cx.stamp(), Instant::now());
        }
        state
            .data
            .set_attributes(change, &committed, caller.uid, now);
        drop(state);
        if is_first {
            self.dirty.insert(inode.clone());
        }
        true
    }

    /// Comes before any other change of the attributes, which buffered ones must not undo. It leaves
    /// the data alone: a file whose data does not fit can still be truncated.
    pub(crate) async fn settle_attributes(&self, ino: u64) -> Result<(), ClientError> {
        let Some(inode) = self.cx.coherence.inodes.get(ino) else {
            return Ok(());
        };
        let is_buffered = {
            let mut state = inode.state();
            state.data.stop_buffering_attributes();
            state.data.attributes().is_some()
        };
        if is_buffered {
            let changing = inode.changing.lock().await;
            self.commit_attributes(&inode).await?;
            drop(changing);
            self.settle(&inode);
        }
        Ok(())
    }

    /// Commits what is buffered of the attributes. The caller holds `changing`.
    pub(super) async fn commit_attributes(&self, inode: &Inode) -> Result<(), ClientError> {
        let Some(attributes) = inode.state().data.attributes() else {
            return Ok(());
        };
        let file = v1::FileCommit {
            ino: inode.ino,
            attributes: Some(attributes),
            uid: Some(attributes.user),
            ..v1::FileCommit::default()
        };
        let build = |entry: &_| {
            inode.state().data.sending_attributes(entry);
            v1::Commit {
                files: vec![file],
                segments: Vec::new(),
            }
        };
        let (reply, _) = self.outbox.commit(&[inode.ino], build, &mut None).await?;
        if reply.error() != FsError::None {
            return Err(ClientError::Verdict(reply.error()));
        }
        inode.state().data.attributes_committed();
        Ok(())
    }
}
