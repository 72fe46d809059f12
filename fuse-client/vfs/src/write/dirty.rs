//! The files with uncommitted data. The only way to add one also wakes the flusher.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Interval;

use crate::file::inode::Inode;

type Files = HashMap<u64, Arc<Inode>>;

/// See the module.
#[derive(Default)]
pub(crate) struct DirtyFiles {
    files: Mutex<Files>,
    inserted: Notify,
}

/// Can read and remove files, but not add them.
pub(crate) struct Locked<'a>(MutexGuard<'a, Files>);

impl DirtyFiles {
    pub(crate) fn insert(&self, inode: Arc<Inode>) {
        self.files.lock().insert(inode.ino, inode);
        // This leaves a permit if the flusher has seen no file but is not waiting yet.
        self.inserted.notify_one();
    }

    pub(crate) fn lock(&self) -> Locked<'_> {
        Locked(self.files.lock())
    }

    /// Waits until there is a dirty file, and then for a tick. Only one task may call this.
    pub(super) async fn next_tick(&self, ticks: &mut Interval) {
        // Not a loop: a program that syncs every write would wake the flusher each time.
        if self.files.lock().is_empty() {
            self.inserted.notified().await;
            ticks.reset();
        }
        ticks.tick().await;
    }
}

impl Locked<'_> {
    pub(super) fn remove(&mut self, ino: u64) {
        self.0.remove(&ino);
    }
}

impl Deref for Locked<'_> {
    type Target = Files;

    fn deref(&self) -> &Files {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use tokio::time::{interval, sleep};

    use super::*;
    use crate::file::buffer::budget::Budget;

    #[tokio::test(start_paused = true)]
    async fn the_flusher_ticks_only_while_a_file_is_dirty() {
        const TICK: Duration = Duration::from_secs(1);
        let (dirty, count) = (DirtyFiles::default(), AtomicU32::new(0));
        let flusher = async {
            let mut ticks = interval(TICK);
            loop {
                dirty.next_tick(&mut ticks).await;
                count.fetch_add(1, Ordering::Relaxed);
            }
        };
        let of_ten_ticks = async || {
            sleep(TICK * 10 + TICK / 2).await;
            count.swap(0, Ordering::Relaxed)
        };
        let writer = async {
            for ino in 1..3 {
                assert_eq!(of_ten_ticks().await, 0);
                dirty.insert(Arc::new(Inode::new(ino, Arc::new(Budget::new(1)))));
                assert_eq!(of_ten_ticks().await, 10);
                dirty.lock().remove(ino);
                assert_eq!(of_ten_ticks().await, 1);
            }
        };
        tokio::select! {
            () = flusher => {}
            () = writer => {}
        }
    }
}
