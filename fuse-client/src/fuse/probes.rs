//! Answers the requests that the mount's probes of its own files cause.

use std::sync::Arc;
use std::time::Duration;

use fuser::{FileAttr, FileHandle, INodeNo, ReplyAttr, ReplyEntry, Request};
use heliofs_proto::v1::{self, FileKind};
use heliofs_vfs::adapter::Probe;

use super::reply::{self, GENERATION};
use super::{Adapter, access_log};

/// The directory in which probes look files up.
pub(super) const DIRECTORY: INodeNo = INodeNo(access_log::INO - 1);

/// The handle of a file that a probe has opened. No other handle has this number.
pub(super) const HANDLE: FileHandle = FileHandle(0);

/// The directory never changes, and looking it up again would need the lock of the root.
pub(super) const LIFETIME: Duration = Duration::from_secs(1 << 30);

pub(super) fn directory() -> FileAttr {
    reply::file_attr(&v1::Attr {
        ino: DIRECTORY.0,
        kind: FileKind::Directory as i32,
        mode: 0o100,
        nlink: 2,
        uid: nix::unistd::geteuid().as_raw(),
        gid: nix::unistd::getegid().as_raw(),
        ..v1::Attr::default()
    })
}

impl Adapter {
    pub(super) fn probe_of(&self, request: &Request) -> Option<Arc<Probe>> {
        self.fs.refresher().probe_of(request.pid())
    }

    /// The kernel may not cache the name, so no program can use it to get around permissions.
    pub(super) fn look_up_for_probe(&self, request: &Request, reply: ReplyEntry) {
        let (fs, Some(probe)) = (self.fs.clone(), self.probe_of(request)) else {
            return reply.error(fuser::Errno::ENOENT);
        };
        self.run_recorded(request, async move {
            match fs.refresher().clone().answer_probe(probe, false).await {
                Ok((entry, to)) => reply::with_lifetime(&fs, &entry, None, to, |lifetime, attr| {
                    fs.coherence().kernel_given(entry.attr.ino);
                    reply.entry_with_ttls(&lifetime.attr, &Duration::ZERO, attr, GENERATION);
                }),
                Err(error) => reply.error(reply::errno(error)),
            }
        });
    }

    pub(super) fn set_attr_for_probe(
        &self,
        request: &Request,
        probe: Arc<Probe>,
        reply: ReplyAttr,
    ) {
        let fs = self.fs.clone();
        self.run_recorded(request, async move {
            match fs.refresher().clone().answer_probe(probe, true).await {
                // The kernel takes this reply even after an invalidation, so it must not cache it.
                Ok((entry, to)) => reply::with_lifetime(&fs, &entry, None, to, |_, attr| {
                    reply.attr(&Duration::ZERO, attr);
                }),
                Err(error) => reply.error(reply::errno(error)),
            }
        });
    }
}
