//! Keeps a file that this mount removes or replaces for as long as its kernel refers to it.
//!
//! A bind mount of a file, as in a container, needs no open, so the cluster does not know of it.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::FileKind;

use super::Names;
use crate::context::Changed;
use crate::errno::FsResult;

impl Names {
    /// Runs `removal`, which takes this name from its file, if there is one. The reply opens the
    /// file if that was its last name. An earlier leader gets an open beside the removal instead.
    pub(super) async fn keeping(
        &self,
        (parent, name): (u64, &[u8]),
        removal: impl Future<Output = FsResult<Changed>>,
    ) -> FsResult<Changed> {
        let coherence = &self.cx.coherence;
        let kept = &coherence.dentries.removed;
        let needs_keeping = |ino: &u64| {
            let known = coherence.cache.attr(*ino);
            kept.has_sweeper.load(Ordering::Acquire)
                && known.is_none_or(|(attr, _)| attr.kind() == FileKind::File && attr.nlink == 1)
        };
        let named = coherence.dentries.lock().file_at((parent, name));
        let Some(ino) = named.filter(needs_keeping) else {
            return removal.await;
        };
        let session = self.cx.session();
        if let Some(keeping) = session.keep_removed(Ino(ino)) {
            let removed = removal.await;
            if keeping.take() {
                kept.add(ino, Bytes::copy_from_slice(name), session.clone());
            }
            return removed;
        }
        let open = Box::pin(async {
            // Its create may still be queued.
            self.outbox.settled(&[ino]).await?;
            FsResult::Ok(session.open(Ino(ino), 0, false).await?)
        });
        let (opened, removed) = futures::join!(open, removal);
        match opened {
            Ok(_) if removed.as_ref().is_ok_and(|it| it.reply.orphaned) => {
                kept.add(ino, Bytes::copy_from_slice(name), session);
            }
            Ok(_) => session.release(Ino(ino)),
            Err(error) => tracing::debug!(ino, %error, "cannot keep a removed file"),
        }
        removed
    }
}
