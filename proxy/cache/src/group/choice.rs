//! Which of several groups is the nearest, without going back and forth between two that are as near.

use std::time::Duration;

/// How much nearer another group must be: this part of the round trip, and this much.
const NEARER_PART: f64 = 0.2;
const NEARER_BY: Duration = Duration::from_millis(2);

/// So often in a row.
const NEARER_TIMES: u32 = 2;

/// Follows rounds of measurements.
#[derive(Debug, Default)]
pub struct Choice {
    chosen: Option<String>,
    /// A group that is nearer, and in how many rounds it was.
    rival: Option<(String, u32)>,
}

impl Choice {
    /// Takes up how long each group took to answer. Groups that didn't are left out of `round`.
    ///
    /// Returns the group to use; `None`: there is none.
    pub fn take(&mut self, round: &[(&str, Duration)]) -> Option<&str> {
        let best = round.iter().min_by_key(|(_, took)| *took);
        let chosen = self.chosen.as_deref();
        let current = round.iter().find(|(name, _)| Some(*name) == chosen);
        match (best, current) {
            (Some((best, took)), Some((_, current))) if is_nearer(*took, *current) => {
                let times = match self.rival.take() {
                    Some((rival, times)) if rival == *best => times + 1,
                    _ => 1,
                };
                if times >= NEARER_TIMES {
                    self.chosen = Some((*best).to_owned());
                } else {
                    self.rival = Some(((*best).to_owned(), times));
                }
            }
            (_, Some(_)) => self.rival = None,
            (best, None) => {
                self.chosen = best.map(|(best, _)| (*best).to_owned());
                self.rival = None;
            }
        }
        self.chosen.as_deref()
    }
}

fn is_nearer(took: Duration, current: Duration) -> bool {
    took + NEARER_BY <= current && took <= current.mul_f64(1.0 - NEARER_PART)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take<'c>(choice: &'c mut Choice, round: &[(&str, u64)]) -> Option<&'c str> {
        let round = round
            .iter()
            .map(|(name, ms)| (*name, Duration::from_millis(*ms)));
        choice.take(&round.collect::<Vec<_>>())
    }

    #[test]
    fn a_nearer_group_is_taken_at_its_second_round_and_one_that_is_gone_left_at_once() {
        let mut choice = Choice::default();
        assert_eq!(take(&mut choice, &[]), None);
        assert_eq!(take(&mut choice, &[("far", 80), ("near", 90)]), Some("far"));
        assert_eq!(take(&mut choice, &[("far", 80), ("near", 2)]), Some("far"));
        assert_eq!(take(&mut choice, &[("far", 80), ("near", 2)]), Some("near"));
        assert_eq!(take(&mut choice, &[("far", 80)]), Some("far"));
        assert_eq!(take(&mut choice, &[]), None);
    }

    #[test]
    fn groups_as_near_as_each_other_don_t_take_turns() {
        let mut choice = Choice::default();
        assert_eq!(take(&mut choice, &[("a", 10), ("b", 11)]), Some("a"));
        for _ in 0..5 {
            // Not by a fifth, not by 2 ms, not twice in a row.
            assert_eq!(take(&mut choice, &[("a", 100), ("b", 81)]), Some("a"));
            assert_eq!(take(&mut choice, &[("a", 2), ("b", 1)]), Some("a"));
            assert_eq!(take(&mut choice, &[("a", 20), ("b", 10)]), Some("a"));
        }
    }
}
