//! Updates access times in the background, because a read should not wait for a commit.
//!
//! A program that asks for the attributes or changes them waits for the updates of earlier reads.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use heliofs_proto::task::SpawnBoxed;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::Names;
use crate::options::AtimePolicy;
use crate::types::{AttrChange, Caller, Entry, SetTime};

/// Relative access times are updated when they are older than this, nanoseconds. Source: relatime in mount(8).
const RELATIME_NANOS: i64 = 24 * 3600 * 1_000_000_000;

/// An inode, and a number that tells its updates apart.
type Key = (u64, u64);

/// The updates that have not ended. Each cancels its token when it does.
#[derive(Default)]
pub(crate) struct AtimeUpdates(Mutex<BTreeMap<Key, CancellationToken>>);

fn keys_of(ino: u64) -> RangeInclusive<Key> {
    (ino, 0)..=(ino, u64::MAX)
}

impl AtimeUpdates {
    /// Begins an update unless it is `done`. That is set last, so that a concurrent read of the
    /// same handle cannot return before the update is known.
    fn begin(&self, ino: u64, done: &AtomicBool) -> Option<Key> {
        let mut updates = self.0.lock();
        if done.load(Ordering::Relaxed) {
            return None;
        }
        let newest = updates.range(keys_of(ino)).next_back();
        let key = (ino, newest.map_or(0, |((_, number), _)| number + 1));
        updates.insert(key, CancellationToken::new());
        done.store(true, Ordering::Release);
        Some(key)
    }

    fn end(&self, key: Key) {
        if let Some(ended) = self.0.lock().remove(&key) {
            ended.cancel();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(crate) fn has(&self, ino: u64) -> bool {
        self.0.lock().range(keys_of(ino)).next().is_some()
    }

    /// Waits for the updates of `ino` that have begun so far.
    pub(crate) async fn settled(&self, ino: u64) {
        let earlier: Vec<_> = {
            let updates = self.0.lock();
            updates.range(keys_of(ino)).map(|it| it.1.clone()).collect()
        };
        for update in earlier {
            update.cancelled().await;
        }
    }
}

impl Names {
    /// A program reads a file, a directory or a symlink: whether the access time follows is the
    /// policy's matter. `done`: it was looked at since this was opened.
    pub(crate) fn touch_atime(self: &Arc<Self>, ino: u64, done: &AtomicBool) {
        if self.cx.options.atime == AtimePolicy::Off
            || done.load(Ordering::Acquire)
            || self.cx.writable().is_err()
        {
            return;
        }
        let Some(key) = self.atime_updates.begin(ino, done) else {
            return;
        };
        let names = scopeguard::guard(self.clone(), move |it| it.atime_updates.end(key));
        self.cx.runtime.spawn_boxed(async move {
            let is_due = |Entry { attr, .. }| {
                attr.atime <= attr.mtime.max(attr.ctime)
                    || names.cx.now().saturating_sub(attr.atime) > RELATIME_NANOS
            };
            if names.cx.options.atime == AtimePolicy::Relative
                && !names.get_attr(ino).await.is_ok_and(is_due)
            {
                return;
            }
            let change = AttrChange {
                atime: Some(SetTime::Now),
                keep_ctime: true,
                ..AttrChange::default()
            };
            // The kernel drops its access time after each read by itself. Told to forget the file
            // now, it would not take the length that it may be asking for.
            if let Err(error) = names.set_attr(ino, change, Caller::default()).await {
                tracing::debug!(ino, %error, "cannot update the access time");
            }
        });
    }
}
