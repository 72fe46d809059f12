//! The cluster asks for everything that this mount holds back: the volume is about to change hands, or to be copied.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use heliofs_proto::ids::Ino;

use super::Upkeep;

impl Upkeep {
    /// Stores everything whenever it is asked for, until the mount ends.
    pub(super) async fn run_calls(self: Arc<Self>) {
        let mut calls = self.cx.coherence.calls.subscribe();
        // One may have come already.
        calls.mark_changed();
        while let Some(Ok(())) = self.unless_stopped(calls.changed()).await {
            let call = *calls.borrow_and_update();
            if call != 0 {
                let declaration = self.prepare_declaration();
                let (files, why) = self.store_for_call().await;
                if let Some(declare) = declaration
                    && files == 0
                {
                    declare();
                }
                self.cx.session().stored(call, files, why);
            }
        }
    }

    /// The data of earlier processes has been taken over. It may lack delegations.
    pub(crate) fn resumed(&self) {
        self.has_resumed.store(true, Ordering::SeqCst);
        if let Some(declare) = self.prepare_declaration()
            && self.data.dirty.lock().is_empty()
        {
            declare();
        }
    }

    /// Returns what tells the leader to go by this mount's delegations. Call that once all that is
    /// acknowledged now has committed. With `--recall-wait`, data can always outlast its delegation.
    fn prepare_declaration(&self) -> Option<impl FnOnce() + Send + use<>> {
        let session = self.cx.session();
        let passed_over = session.welcome().passed_over;
        let may_declare = self.has_resumed.load(Ordering::SeqCst) && self.recall_wait().is_none();
        may_declare.then_some(move || session.declare_delegated(passed_over))
    }

    /// Stores all that programs were told is written. How much of it can't be stored, and why.
    async fn store_for_call(self: &Arc<Self>) -> (u64, String) {
        if let Err(errno) = self.outbox.settled_all(None).await {
            return (1, format!("namespace operations: {errno}"));
        }
        if let Err(errno) = self.kernel.write_back_all_mappings().await {
            return (1, format!("mapped pages: {errno}"));
        }
        let mut failed = self.data.flush_all().await;
        let why = {
            let dirty = self.data.dirty.lock();
            // What was found to be lost is held back no more, and its programs are told.
            // Nor does anybody count on rejected data.
            failed.retain(|ino| {
                dirty
                    .get(ino)
                    .is_some_and(|it| !it.state().data.is_rejected())
            });
            let first = failed.first().and_then(|ino| dirty.get(ino));
            first.and_then(|inode| inode.state().data.health.failure())
        };
        let Some(first) = failed.first() else {
            return (0, String::new());
        };
        let path = self.cx.session().path_of(Ino(*first)).await.ok().flatten();
        let path = path.unwrap_or_else(|| format!("inode {first}"));
        let why = why.map_or_else(|| "not stored yet".to_owned(), |errno| errno.to_string());
        (failed.len() as u64, format!("{path}: {why}"))
    }
}
