//! The files that have changed elsewhere while they are open for writing here.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
struct State {
    /// The files that have or need a task, and whether they have changed since it last looked.
    changed: HashMap<u64, bool>,
    without_task: Vec<u64>,
}

/// Gives each such file to one task at a time.
#[derive(Default)]
pub(crate) struct Followed {
    state: Mutex<State>,
    added: Notify,
}

impl Followed {
    pub(crate) fn add(&self, ino: u64) {
        let mut state = self.state.lock();
        if state.changed.insert(ino, true).is_none() {
            state.without_task.push(ino);
            self.added.notify_one();
        }
    }

    /// Waits for files that need a task.
    pub(crate) async fn next(&self) -> Vec<u64> {
        self.added.notified().await;
        std::mem::take(&mut self.state.lock().without_task)
    }

    /// Whether the file's task has to look at it again. Otherwise the task must end.
    pub(crate) fn again(&self, ino: u64) -> bool {
        let changed = &mut self.state.lock().changed;
        let has_changed = changed.insert(ino, false) == Some(true);
        if !has_changed {
            changed.remove(&ino);
        }
        has_changed
    }
}
