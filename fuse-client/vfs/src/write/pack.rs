//! Packing: small batches of all files share segments.
//!
//! A batch that fills no segment waits here. The flush that brought it asks for a segment (`Uploader::pack`): it leaves at once if
//! no packed segment is on its way, otherwise with everything that gathers meanwhile (but not for longer than [`PATIENCE`], since
//! one slow request must not hold up everybody). Whatever fills a segment leaves without
//! waiting. Files are packed in the order in which they come, so that neighbours of a directory lie side by side.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::task::SpawnBoxed;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::upload::Uploader;
use crate::file::buffer::batches::Awaited;
use crate::file::buffer::budget::Uploading;
use crate::file::buffer::pieces::Frame;
use crate::file::buffer::stored::Uploaded;

/// Longest wait for a segment that is on its way.
const PATIENCE: Duration = Duration::from_millis(250);

/// Batches that are uploaded to save time gather for only this part of an upload's duration. That
/// bounds both the time that sharing adds to them and the number of small uploads in flight.
const GATHERING_DIVISOR: u32 = 8;

/// What an upload is expected to take until one has been measured.
const USUAL_UPLOAD: Duration = Duration::from_millis(50);

/// Told once the segment is stored, or can't be.
type Done = watch::Sender<Option<Arc<Uploaded>>>;

/// What one batch brings.
struct Part {
    frames: Vec<Frame>,
    bytes: u64,
    done: Done,
    _memory: Uploading,
}

#[derive(Default)]
struct Waiting {
    parts: Vec<Part>,
    /// A packed segment that is not full is on its way, and not for long.
    under_way: bool,
    /// Somebody will look again when patience is over.
    timed: bool,
    /// How long the last segment that was not full took.
    last_upload: Option<Duration>,
    /// When the first segment left since one was last stored.
    unanswered_since: Option<Instant>,
}

/// Batches that wait for a segment.
#[derive(Default)]
pub(crate) struct Packer {
    waiting: Mutex<Waiting>,
}

impl Packer {
    /// Puts a batch in line. It leaves with a later `Uploader::pack`.
    pub(crate) fn add(&self, frames: Vec<Frame>, memory: Uploading) -> Awaited {
        let (done, receiver) = watch::channel(None);
        let bytes = frames.iter().map(|frame| frame.length).sum();
        self.waiting.lock().parts.push(Part {
            frames,
            bytes,
            done,
            _memory: memory,
        });
        receiver
    }

    /// The next segment's parts, and whether it is full; `None` when nothing may leave now.
    fn next(&self, segment_bytes: u64) -> Option<(Vec<Part>, bool)> {
        let mut waiting = self.waiting.lock();
        // What was removed or overwritten since is not wanted any more.
        waiting.parts.retain(|part| !part.done.is_closed());
        let (mut count, mut bytes) = (0, 0);
        while count < waiting.parts.len() && bytes < segment_bytes {
            bytes += waiting.parts[count].bytes;
            count += 1;
        }
        let full = bytes >= segment_bytes;
        if waiting.parts.is_empty() || (!full && waiting.under_way) {
            return None;
        }
        waiting.under_way |= !full;
        Some((waiting.parts.drain(..count).collect(), full))
    }

    /// A segment that was not full has had its outcome after `took`.
    fn go_on(&self, took: Duration) {
        let mut waiting = self.waiting.lock();
        (waiting.under_way, waiting.last_upload) = (false, Some(took));
    }

    /// Whether the caller is to look again when patience is over.
    fn needs_timer(&self) -> bool {
        let mut waiting = self.waiting.lock();
        let needed = !waiting.parts.is_empty() && !waiting.timed;
        waiting.timed |= needed;
        needed
    }

    /// How long an upload takes. `None`: the bucket has been failing or ignoring them for a while.
    pub(super) fn upload_time(&self) -> Option<Duration> {
        let waiting = self.waiting.lock();
        let is_stalled = waiting
            .unanswered_since
            .is_some_and(|it| it.elapsed() > PATIENCE);
        (!is_stalled).then(|| {
            waiting
                .last_upload
                .map_or(USUAL_UPLOAD, |it| it.min(PATIENCE))
        })
    }

    fn timer_ended(&self) {
        let mut waiting = self.waiting.lock();
        (waiting.timed, waiting.under_way) = (false, false);
    }
}

impl Uploader {
    /// Somebody waits for what is in line: sends off what may leave.
    pub(crate) fn pack(self: &Arc<Self>) {
        self.pack_within(PATIENCE);
    }

    /// Like [`Self::pack`], for data that could have gone inline. An upload takes about `upload`.
    pub(super) fn pack_soon(self: &Arc<Self>, upload: Duration) {
        self.pack_within(upload / GATHERING_DIVISOR);
    }

    fn pack_within(self: &Arc<Self>, patience: Duration) {
        while let Some((parts, full)) = self.packer.next(self.cx.options.segment_bytes) {
            let (uploader, upload) = (self.clone(), self.segment_ids.uploads.token());
            self.cx.runtime.spawn_boxed(async move {
                let begun = Instant::now();
                uploader.upload_packed(parts).await;
                drop(upload);
                if !full {
                    uploader.packer.go_on(begun.elapsed());
                    // Those that came meanwhile share the next one.
                    uploader.pack();
                }
            });
        }
        if self.packer.needs_timer() {
            let uploader = self.clone();
            self.cx.runtime.spawn_boxed(async move {
                tokio::time::sleep(patience).await;
                uploader.packer.timer_ended();
                uploader.pack();
            });
        }
    }

    async fn upload_packed(&self, waiting: Vec<Part>) {
        // What is loaded from the staging folder is counted nowhere else.
        let mut frames = waiting.iter().flat_map(|part| &part.frames);
        let turn = match frames.all(Frame::is_in_memory) {
            true => None,
            false => self.upload_turns.acquire().await.ok(),
        };
        let mut parts = Vec::with_capacity(waiting.len());
        for mut part in waiting {
            match self.load_frames(&mut part.frames).await {
                Ok(()) => parts.push(part),
                // A record that can't be read holds up no other file.
                Err(error) => drop(part.done.send_replace(Some(Arc::new(Err(error))))),
            }
        }
        if parts.is_empty() {
            return;
        }
        let counts: Vec<usize> = parts.iter().map(|part| part.frames.len()).collect();
        let frames = parts
            .iter_mut()
            .flat_map(|part| std::mem::take(&mut part.frames));
        self.packer
            .waiting
            .lock()
            .unanswered_since
            .get_or_insert_with(Instant::now);
        let uploaded = self.upload(frames.collect()).await;
        if uploaded.is_ok() {
            self.packer.waiting.lock().unanswered_since = None;
        }
        drop(turn);
        let mut at = 0;
        for (count, Part { done, .. }) in counts.into_iter().zip(parts) {
            let part = uploaded
                .as_ref()
                .map(|(segment, numbers)| (Arc::clone(segment), numbers[at..at + count].to_vec()))
                .map_err(|error| *error);
            at += count;
            // Nobody listens when the batch was dropped with its inode.
            done.send_replace(Some(Arc::new(part)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::buffer::budget::Budget;

    /// A packer for segments of 100 bytes, whose parts somebody waits for.
    #[derive(Default)]
    struct Tested {
        packer: Packer,
        receivers: Vec<Awaited>,
    }

    impl Tested {
        fn add(&mut self, length: u64) {
            let frame = Frame {
                offset: 0,
                pieces: Vec::new(),
                length,
            };
            let memory = Arc::new(Budget::new(1)).upload(1);
            self.receivers.push(self.packer.add(vec![frame], memory));
        }

        /// The lengths of the next segment's parts, and whether it is full.
        fn next(&self) -> Option<(Vec<u64>, bool)> {
            let (parts, full) = self.packer.next(100)?;
            Some((parts.iter().map(|part| part.bytes).collect(), full))
        }
    }

    #[test]
    fn those_that_come_during_a_put_share_the_next() {
        let mut tested = Tested::default();
        tested.add(10);
        assert_eq!(tested.next(), Some((vec![10], false)));
        tested.add(20);
        tested.add(30);
        assert_eq!(tested.next(), None);
        tested.packer.go_on(PATIENCE);
        assert_eq!(tested.next(), Some((vec![20, 30], false)));
        tested.packer.go_on(PATIENCE);
        assert_eq!(tested.next(), None);
    }

    #[test]
    fn what_nobody_waits_for_is_not_stored() {
        let mut tested = Tested::default();
        tested.add(10);
        tested.add(20);
        tested.receivers.remove(0);
        assert_eq!(tested.next(), Some((vec![20], false)));
        assert!(tested.packer.waiting.lock().parts.is_empty());
    }

    #[test]
    fn nobody_waits_longer_than_patience_lasts() {
        let mut tested = Tested::default();
        tested.add(10);
        assert!(tested.next().is_some());
        assert!(!tested.packer.needs_timer(), "nobody waits");
        tested.add(20);
        assert!(tested.next().is_none());
        assert!(tested.packer.needs_timer());
        assert!(!tested.packer.needs_timer(), "one timer is enough");
        tested.packer.timer_ended();
        assert_eq!(tested.next(), Some((vec![20], false)));
    }

    #[test]
    fn a_full_segment_waits_for_nobody() {
        let mut tested = Tested::default();
        tested.add(10);
        assert!(tested.next().is_some());
        for length in [60, 30, 30, 70, 20] {
            tested.add(length);
        }
        assert_eq!(tested.next(), Some((vec![60, 30, 30], true)));
        assert_eq!(tested.next(), None, "90 bytes are left");
        tested.add(10);
        assert_eq!(tested.next(), Some((vec![70, 20, 10], true)));
    }
}
