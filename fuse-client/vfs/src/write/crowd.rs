//! Finds out when new files that are closed together reach the bucket faster than the log. Pure.
//!
//! One inline commit is faster than an upload, but the log takes them one after another, and a
//! bucket takes any number at once. Uploads win once more bytes wait than the log can carry during
//! one of them. While the files go inline, that cannot be seen: the writers queue for the kernel's
//! lock of their directory, behind a create that waits for the log. So when two closes overlap, the
//! mount uploads for a moment, and continues if enough writers appear.

use std::time::{Duration, Instant};

use heliofs_proto::inline::COMMAND_BYTES_MAX;

/// A flush of at most this size adds little to the commit that it needs anyway.
pub(super) const LIGHT_BYTES_MAX: u64 = 32 << 10;

/// A lone client's share of the default rate of inline data.
const LOG_BYTES_PER_SECOND: f64 = (8 << 20) as f64;

/// The pause between two trials, as a multiple of an upload's duration. It bounds what they cost
/// writers that are too few.
const TRIAL_PAUSE: u32 = 40;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Crowd {
    /// The bytes of the flushes that have joined and not left.
    waiting: u64,
    uploads_until: Option<Instant>,
    next_trial: Option<Instant>,
}

impl Crowd {
    /// A flush begins to wait. Returns whether it is to upload, which takes about `upload`.
    pub(super) fn join(&mut self, bytes: u64, upload: Duration, now: Instant) -> bool {
        let log_bytes = (upload.as_secs_f64() * LOG_BYTES_PER_SECOND) as u64;
        let is_crowded = self.waiting > log_bytes.max(COMMAND_BYTES_MAX as u64);
        let is_trial = self.waiting > 0 && self.next_trial.is_none_or(|at| now >= at);
        if is_crowded || is_trial {
            self.uploads_until = Some(now + upload);
            self.next_trial = Some(now + upload * TRIAL_PAUSE);
        }
        self.waiting += bytes;
        self.uploads_until.is_some_and(|until| now <= until)
    }

    pub(super) fn leave(&mut self, bytes: u64) {
        self.waiting -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: u64 = 110 << 10;

    /// Simulates ten seconds of writers in one directory, and returns the percentage of files that
    /// are uploaded. A create holds the directory for 2 ms, and an inline commit takes 8 ms. Both
    /// wait for the log, which does one thing at a time.
    fn uploaded_percent(writers: usize, upload_ms: u64) -> u64 {
        let (mut crowd, start) = (Crowd::default(), Instant::now());
        let (mut closing, mut creating) = (Vec::<u64>::new(), None);
        let (mut log_is_free_at, mut files, mut uploads) = (0, 0, 0);
        for ms in 0..10_000 {
            let mut log = |cost| {
                log_is_free_at = log_is_free_at.max(ms) + cost;
                log_is_free_at
            };
            for _ in closing.extract_if(.., |done| *done <= ms) {
                crowd.leave(FILE);
            }
            let is_created = creating.take_if(|done| *done <= ms).is_some();
            if creating.is_none() && closing.len() + usize::from(is_created) < writers {
                creating = Some(log(2));
            }
            if is_created {
                let upload = Duration::from_millis(upload_ms);
                let is_upload = crowd.join(FILE, upload, start + Duration::from_millis(ms));
                // The next writer is faster to its create than this one to its close.
                closing.push(if is_upload { ms + upload_ms } else { log(8) });
                (files, uploads) = (files + 1, uploads + u64::from(is_upload));
            }
        }
        uploads * 100 / files
    }

    #[test]
    fn a_lone_writer_never_uploads() {
        assert_eq!(uploaded_percent(1, 50), 0);
        assert_eq!(uploaded_percent(1, 1), 0);
    }

    #[test]
    fn many_writers_upload_unless_the_bucket_is_too_far() {
        assert!(uploaded_percent(16, 50) > 95);
        assert!(uploaded_percent(16, 250) < 10);
    }

    #[test]
    fn a_few_writers_upload_only_in_trials() {
        assert!(uploaded_percent(4, 50) < 5);
    }
}
