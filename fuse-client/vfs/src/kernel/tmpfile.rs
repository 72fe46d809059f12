//! O_TMPFILE: files that are created without a name, and may get one from `linkat`.

use bytes::Bytes;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind};

use super::Kernel;
use super::file::{OpenHow, Opened};
use super::reopen::Again;
use crate::errno::{Errno, FsResult};
use crate::types::NewNode;
use crate::types::{Caller, Entry};

impl Kernel {
    /// Creates and opens an unnamed file that inherits from `parent`. With `exclusive` it can never
    /// be linked. Fails with EOPNOTSUPP below feature version 13.
    pub(crate) async fn create_unnamed(
        &self,
        parent: u64,
        (mode, umask): (u32, u32),
        exclusive: bool,
        caller: Caller,
    ) -> FsResult<(Entry, Opened)> {
        self.cx.writable()?;
        if !self
            .data
            .inline
            .reaches_feature_version(Feature::UnnamedFiles)
            .await?
        {
            return Err(Errno::NOTSUP);
        }
        let create = v1::Create {
            unnamed: true,
            exclusive,
            ..NewNode::new(FileKind::File, mode, umask).to_wire(parent, &Bytes::new())
        };
        let adoption = self.adoption.read().await;
        let session = self.cx.session();
        let changed = self
            .outbox
            .create_open(Some(&session), caller, create)
            .await?;
        let entry = changed.entry(&self.cx)?;
        let ino = entry.attr.ino;
        let opened = self.open_made(&entry, changed.reply.quota_room);
        drop(adoption);
        let opened = match opened {
            Some(opened) => opened,
            None => {
                // `open_by` registers an open of its own.
                scopeguard::defer!(session.release(Ino(ino)));
                let how = OpenHow {
                    write: true,
                    ..OpenHow::default()
                };
                self.open_by(ino, how, caller, Some(Again::now())).await?
            }
        };
        // As with an unlinked file, the last close discards the data instead of uploading it.
        self.data.orphaned(ino);
        Ok((entry, opened))
    }

    /// Keeps the data of an unnamed file that is about to be linked. This is not undone if the link
    /// fails, because a link that timed out may still take effect.
    pub(crate) fn prepare_link(&self, ino: u64) -> FsResult<()> {
        if let Some(inode) = self.cx.coherence.inodes.get(ino) {
            inode.state().unlinked = false;
        }
        // An O_PATH descriptor can outlive the last close, which discarded the data.
        match self.data.has_dropped(ino) {
            true => Err(Errno::NOENT),
            false => Ok(()),
        }
    }
}
