//! Keeps replies to programs from changing the kernel's size of a file.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proto::v1::{self, FileKind};
use tokio::time::timeout;

use super::Refresher;
use crate::cache::coherence::view::Writer;
use crate::errno::FsResult;
use crate::file::inode::Inode;
use crate::process::asks_not_to_append;
use crate::types::Entry;

/// How long a query waits for a refresh. Its caller may hold a kernel lock that the probe needs, as
/// `utimes` does. After that time the kernel keeps the older attributes, and asks again.
const QUERY_WAIT: Duration = Duration::from_secs(3);

/// The thread that gets a reply with attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recipient {
    /// It may hold no lock of the file. The kernel ignores the reply after an invalidation.
    Unlocked,
    /// It has changed, linked or created the file. The kernel always takes the reply.
    Changer,
    /// It is the mount's own.
    Probe,
}

/// Why the kernel asks for the attributes of an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Query {
    /// For `stat` or a permission check.
    Inode,
    /// For a read at the end of the file, or for `lseek`, which holds the inode lock.
    Handle,
}

impl Refresher {
    /// Call it just before a reply with `attr`. Returns false if the kernel needs a lookup first.
    pub fn screen(&self, attr: &v1::Attr, recipient: Recipient) -> bool {
        let (coherence, ino) = (&self.cx.coherence, attr.ino);
        if recipient == Recipient::Changer {
            coherence.dentries.lock().replace_attr(attr);
        }
        if attr.kind() != FileKind::File
            || recipient == Recipient::Probe
            || coherence.views.may_take(attr)
        {
            return true;
        }
        if recipient == Recipient::Changer {
            self.view(ino, |view| view.replaced(attr));
        } else if !coherence.invalidate_now(ino, None) {
            // The kernel makes a new inode, from this reply or from a concurrent one.
            self.view(ino, |view| {
                view.widen(attr.size);
                view.doubt();
            });
        }
        self.view(ino, |view| view.is_usable(attr))
    }

    /// Prepares the kernel for the reply to a LOOKUP. It asks again before it uses the size, but
    /// not before it compares the owner or the link count.
    pub async fn before_entry(self: &Arc<Self>, attr: &v1::Attr) {
        let differs = || {
            self.cx
                .coherence
                .views
                .get(attr.ino)
                .is_some_and(|it| !it.is_usable(attr))
        };
        if attr.kind() == FileKind::File && differs() {
            self.refresh_for_query(attr.ino).await;
        }
    }

    /// The reply to a GETATTR. `stat` shows it even if the kernel does not keep it.
    pub async fn get_attr(self: &Arc<Self>, ino: u64, query: Query) -> FsResult<Entry> {
        let views = &self.cx.coherence.views;
        let least = views.get(ino).map_or(u64::MAX, |it| it.least());
        let entry = self.names.get_attr(ino).await?;
        let attr = entry.attr;
        if attr.kind() == FileKind::File
            && views.get(ino).is_some_and(|it| !it.agrees(&attr, least))
        {
            self.catch_up(attr, query).await?;
        }
        Ok(entry)
    }

    /// Brings the kernel's size up to date for a caller that may hold the inode lock.
    pub(super) fn catch_up(
        self: &Arc<Self>,
        attr: v1::Attr,
        query: Query,
    ) -> BoxFuture<'_, FsResult<()>> {
        Box::pin(async move {
            let ino = attr.ino;
            let (has_writer, is_needed) = self.view(ino, |it| {
                (it.has_writer(Writer::Direct), it.needs_refresh(&attr))
            });
            if !has_writer || is_needed && query == Query::Inode {
                if self.refresh_for_query(ino).await {
                    return Ok(());
                }
            } else if is_needed {
                self.cx.coherence.followed.add(ino);
            }
            self.raise_size(ino).await?;
            self.cx.coherence.kernel_knows(ino).await;
            Ok(())
        })
    }

    /// Returns whether the refresh has succeeded in time. The next open or lock reports its error.
    async fn refresh_for_query(self: &Arc<Self>, ino: u64) -> bool {
        let refreshed = timeout(QUERY_WAIT, self.clone().refresh(ino)).await;
        if refreshed != Ok(Ok(())) {
            self.view(ino, |view| view.has_missed_refresh = true);
            tracing::debug!(ino, ?refreshed, "a query goes on without a refresh");
        }
        refreshed == Ok(Ok(()))
    }

    /// Whether `thread`'s write at `offset` can be an append, which the kernel makes at its size. A
    /// descriptor with O_APPEND also writes elsewhere if the call has RWF_NOAPPEND, which FUSE does
    /// not report.
    pub fn may_be_append(&self, inode: &Inode, offset: u64, thread: u32) -> bool {
        if self.view(inode.ino, |view| view.rules_out(offset)) {
            return false;
        }
        let is_at_end = offset == inode.state().size();
        is_at_end || !asks_not_to_append(thread)
    }

    /// Whether the kernel's size may be less than `end`.
    pub fn may_extend(&self, ino: u64, end: u64) -> bool {
        self.view(ino, |view| view.least() < end)
    }

    /// A write through `handle` may raise the kernel's size to `end`.
    pub fn extending(&self, ino: u64, handle: u64, end: u64) {
        self.view(ino, |view| {
            view.used(handle);
            view.extending(end);
        });
    }

    /// A local call has done so, and the kernel takes no other size until it returns. That is not
    /// true of a direct write.
    pub fn extended(&self, ino: u64, end: u64) {
        self.view(ino, |view| view.extended(end));
    }
}
