//! Whether a file's data can be committed, and when to try again.

use std::time::{Duration, Instant};

use crate::errno::Errno;
use crate::file::inode::Trouble;

/// See the module.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Health {
    pub(super) trouble: Option<Trouble>,
    /// After a failed flush: when the background tries again, and the pause before that.
    pub(super) retry: Option<(Instant, Duration)>,
    /// A program's own flush has had the failure, and it may have ignored that.
    has_failed_a_program: bool,
}

impl Health {
    pub(crate) fn trouble(&self) -> Option<Trouble> {
        self.trouble
    }

    /// Why the last flush failed, if the next one may succeed.
    pub(crate) fn failure(&self) -> Option<Errno> {
        self.trouble?.failure()
    }

    /// Why data is lost, if any is.
    pub(crate) fn lost(&self) -> Option<Errno> {
        self.trouble?.lost()
    }

    /// Whether the volume or a quota has no space for the data.
    pub(crate) fn is_refused(&self) -> bool {
        self.trouble.is_some_and(Trouble::is_refusal)
    }

    /// Whether the data does not fit, or a program's own flush has failed. Any other failure of a
    /// background flush changes nothing for programs.
    pub(crate) fn concerns_programs(&self) -> bool {
        self.is_refused() || self.failure().is_some() && self.has_failed_a_program
    }

    /// A `close`, an `fsync` or an unlock returns the failure, if there is one.
    pub(crate) fn report_to_program(&mut self) {
        self.has_failed_a_program = self.failure().is_some();
    }

    /// Whether a flush has failed, even if no program is told.
    pub(crate) fn is_retrying(&self) -> bool {
        self.retry.is_some()
    }

    /// Whether the background may try to flush.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.retry.is_none_or(|(at, _)| now >= at)
    }

    /// A flush has failed with `errno`, which holds until one succeeds. What is lost stays so.
    pub(crate) fn fail(&mut self, errno: Errno) {
        if self.lost().is_none() {
            self.trouble = Some(Trouble::Failed(errno));
        }
    }

    /// Ends a failure. What is lost stays so.
    pub(crate) fn recover(&mut self) {
        self.trouble.take_if(|it| it.failure().is_some());
        self.has_failed_a_program = false;
    }

    /// Takes what the ledger says about the file.
    pub(crate) fn lose(&mut self, trouble: Option<Trouble>) {
        self.trouble = trouble;
    }

    /// The file was replaced, or an operator has accepted its loss.
    pub(crate) fn forget_loss(&mut self) {
        self.trouble.take_if(|it| it.lost().is_some());
    }

    /// A flush has failed. The background tries again at once, unless it is pausing already.
    pub(crate) fn retry_soon(&mut self, now: Instant) {
        self.retry.get_or_insert((now, Duration::ZERO));
    }

    /// The background has failed too. Returns its next pause, which doubles from `min` to `max`.
    pub(crate) fn back_off(&mut self, now: Instant, min: Duration, max: Duration) -> Duration {
        let last = self.retry.map_or(Duration::ZERO, |(_, pause)| pause);
        let pause = (last * 2).clamp(min, max);
        self.retry = Some((now + pause, pause));
        pause
    }

    pub(crate) fn stop_waiting(&mut self) {
        self.retry = None;
    }

    pub(super) fn reset(&mut self) {
        self.recover();
        self.stop_waiting();
    }
}
