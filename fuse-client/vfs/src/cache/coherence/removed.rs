//! The files that this mount has removed, and keeps open because its kernel may still reach them.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use meta_client::Session;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::bind_mounts::bound_names;

/// See the module.
#[derive(Default)]
pub(crate) struct RemovedFiles {
    /// A task releases the files that the kernel does not forget. Without one, none may be added.
    pub(crate) has_sweeper: AtomicBool,
    pub(crate) added: Notify,
    /// The last name of each file, and the session in which it is open.
    files: Mutex<HashMap<u64, (Bytes, Session)>>,
}

impl RemovedFiles {
    pub(crate) fn add(&self, ino: u64, name: Bytes, session: Session) {
        self.files.lock().insert(ino, (name, session));
        self.added.notify_one();
    }

    pub(crate) fn all(&self) -> Vec<u64> {
        self.files.lock().keys().copied().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.lock().is_empty()
    }

    fn name_of(&self, ino: u64) -> Option<Bytes> {
        Some(self.files.lock().get(&ino)?.0.clone())
    }

    /// Lets the cluster delete the file.
    pub(crate) fn release(&self, ino: u64) {
        // Under the lock, so that the release precedes the requests of whoever finds the file gone.
        let mut files = self.files.lock();
        if let Some((_, session)) = files.remove(&ino) {
            session.release(Ino(ino));
        }
    }

    /// Releases those of `inos` that are still kept, unless a bind mount shows them.
    pub(crate) async fn release_unbound(&self, inos: Vec<u64>) {
        let left: Vec<_> = inos
            .into_iter()
            .filter_map(|ino| Some((ino, self.name_of(ino)?)))
            .collect();
        if left.is_empty() {
            return;
        }
        let bound = tokio::task::spawn_blocking(bound_names)
            .await
            .unwrap_or_default();
        for (ino, name) in left {
            if !bound.contains(&name[..]) {
                self.release(ino);
            }
        }
    }
}
