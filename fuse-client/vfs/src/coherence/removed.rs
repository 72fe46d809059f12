//! The files that this mount has removed, and keeps open because its kernel may still reach them.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use meta_client::Session;
use parking_lot::Mutex;
use tokio::sync::Notify;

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

    pub(crate) fn name_of(&self, ino: u64) -> Option<Bytes> {
        Some(self.files.lock().get(&ino)?.0.clone())
    }

    /// Lets the cluster delete the file.
    pub(crate) fn release(&self, ino: u64) {
        let removed = self.files.lock().remove(&ino);
        if let Some((_, session)) = removed {
            session.release(Ino(ino));
        }
    }
}
