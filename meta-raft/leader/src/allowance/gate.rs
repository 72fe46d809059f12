//! Limits paced commands to a part of the log's time. It has no clock and does no I/O.
//!
//! All waiting streams pass together, which is a turn. The pause after a turn is proportional to
//! its duration, so the limit scales with the hardware.

use std::time::{Duration, Instant};

use heliofs_proto::inline::FLUSH_BYTES_DEFAULT;

/// A turn and its pause take this many times as long as the turn alone.
pub(super) const SLOWDOWN: u32 = 4;
/// Limits both a turn and a pause, so that a stuck command cannot keep the gate shut.
const PHASE_MAX: Duration = Duration::from_millis(100);

/// The inline data that a stream writes or moves in one turn. Another client's command may wait for
/// a whole turn, so this is only the largest default flush with the charge for its extents.
pub(super) const TURN_BYTES: u64 = FLUSH_BYTES_DEFAULT / 8 * 9;

/// How many commands of these sizes fit into a turn. The first one with data always does.
pub(super) fn fitting(sizes: impl Iterator<Item = u64>) -> usize {
    let mut total = 0_u64;
    let passing = sizes.take_while(|&bytes| {
        let is_first = total == 0;
        total = total.saturating_add(bytes);
        is_first || bytes == 0 || total <= TURN_BYTES
    });
    passing.count()
}

/// See the module.
#[derive(Debug)]
pub(super) struct Gate {
    turn: u64,
    began: Instant,
    /// The streams whose commands of this turn have not all been applied.
    running: usize,
    last_left: Instant,
}

impl Gate {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            turn: 0,
            began: now,
            running: 0,
            last_left: now,
        }
    }

    /// The turn for a stream that begins to wait now.
    pub(super) fn next_turn(&self) -> u64 {
        self.turn + 1
    }

    /// Returns the turn that the stream has joined, or the least time that it still has to wait.
    pub(super) fn enter(&mut self, awaited: u64, now: Instant) -> Result<u64, Duration> {
        if awaited > self.turn {
            let ended = if self.running == 0 {
                self.last_left
            } else {
                now
            };
            let took = ended.saturating_duration_since(self.began).min(PHASE_MAX);
            let opens = self.began + took + (took * (SLOWDOWN - 1)).min(PHASE_MAX);
            if now < opens {
                return Err(opens - now);
            }
            (self.turn, self.began, self.running) = (awaited, now, 0);
        }
        self.running += 1;
        Ok(self.turn)
    }

    /// A stream's commands of `turn` have been applied or have failed.
    pub(super) fn leave(&mut self, turn: u64, now: Instant) {
        if turn == self.turn {
            self.running -= 1;
            self.last_left = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn waiting_streams_pass_together_and_use_a_quarter_of_the_time() {
        let start = Instant::now();
        let mut gate = Gate::new(start);
        assert_eq!(gate.enter(gate.next_turn(), start), Ok(1));
        assert_eq!(gate.enter(gate.next_turn(), start + MS), Err(3 * MS));
        gate.leave(1, start + 5 * MS);
        assert_eq!(gate.enter(2, start + 6 * MS), Err(14 * MS));
        assert_eq!(gate.enter(2, start + 20 * MS), Ok(2));
        assert_eq!(gate.enter(2, start + 21 * MS), Ok(2));
        gate.leave(2, start + 22 * MS);
        gate.leave(2, start + 30 * MS);
        assert_eq!(gate.enter(3, start + 30 * MS), Err(30 * MS));
    }

    #[test]
    fn a_turn_has_several_small_commands_or_one_large_one() {
        let count = |kib: [u64; 4]| fitting(kib.into_iter().map(|it| it << 10));
        assert_eq!(count([16, 16, 0, 16]), 4);
        assert_eq!(count([128, 128, 0, 0]), 1);
        assert_eq!(count([0, 1024, 0, 1024]), 3);
    }

    #[test]
    fn a_stuck_command_delays_only_the_next_turn() {
        let start = Instant::now();
        let mut gate = Gate::new(start);
        assert_eq!(gate.enter(1, start), Ok(1));
        let later = start + 2 * PHASE_MAX;
        assert_eq!(gate.enter(2, later), Ok(2));
        gate.leave(2, later + MS);
        gate.leave(1, later + 3 * MS);
        assert_eq!(gate.enter(3, later + 4 * MS), Ok(3));
    }
}
