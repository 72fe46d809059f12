//! Compares two multisets of facts that arrive in any order, in constant memory.
//!
//! One side adds the hash of each fact to a bucket, and the other subtracts it. Like the digest,
//! this finds rot and defects, but not forgery.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// A bucket of a volume with a billion files still fits into one round.
const BUCKETS: usize = 4096;

#[derive(Clone, Copy, Default)]
struct Bucket {
    sum: u128,
    /// How many facts were added or subtracted, which bounds the number of their IDs.
    facts: u64,
    is_suspect: bool,
}

pub(super) struct Tally(Vec<Bucket>);

impl Default for Tally {
    fn default() -> Self {
        Self(vec![Bucket::default(); BUCKETS])
    }
}

/// IDs are allocated in blocks, so their low bits alone would fill the buckets unevenly.
fn bucket_of(id: u64) -> usize {
    xxh3_64(&id.to_le_bytes()) as usize % BUCKETS
}

/// The hash of a fact. It is odd, so that different multiples of it never agree.
pub(super) fn fact<const N: usize>(numbers: [u64; N]) -> u128 {
    xxh3_128(numbers.map(u64::to_le_bytes).as_flattened()) | 1
}

impl Tally {
    /// Counts a fact about `id` this many times.
    pub(super) fn add(&mut self, id: u64, fact: u128, times: u64) {
        let bucket = &mut self.0[bucket_of(id)];
        bucket.sum = bucket
            .sum
            .wrapping_add(fact.wrapping_mul(u128::from(times)));
        bucket.facts += 1;
    }

    pub(super) fn subtract(&mut self, id: u64, fact: u128, times: u64) {
        self.add(id, fact.wrapping_neg(), times);
    }

    /// Has `id` examined even if its bucket balances.
    pub(super) fn suspect(&mut self, id: u64) {
        self.0[bucket_of(id)].is_suspect = true;
    }

    /// The buckets that do not balance, in rounds of about `facts_max` facts.
    pub(super) fn rounds(&self, facts_max: u64) -> Vec<Suspects> {
        let mut rounds: Vec<Suspects> = Vec::new();
        for (index, bucket) in self.0.iter().enumerate() {
            if bucket.sum == 0 && !bucket.is_suspect {
                continue;
            }
            match rounds.last_mut() {
                Some(round) if round.facts < facts_max => {
                    round.buckets.insert(index);
                    round.facts += bucket.facts;
                }
                _ => rounds.push(Suspects {
                    buckets: BTreeSet::from([index]),
                    facts: bucket.facts,
                }),
            }
        }
        rounds
    }
}

/// The IDs that one round examines.
pub(super) struct Suspects {
    buckets: BTreeSet<usize>,
    facts: u64,
}

impl Suspects {
    pub(super) fn has(&self, id: u64) -> bool {
        self.buckets.contains(&bucket_of(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_difference_is_in_exactly_one_round() {
        let mut tally = Tally::default();
        for id in 0..500 {
            tally.add(id, fact([id]), 2);
            tally.subtract(id, fact([id]), 1);
        }
        let rounds = tally.rounds(100);
        assert!(rounds.len() > 5);
        for id in 0..500 {
            assert_eq!(rounds.iter().filter(|round| round.has(id)).count(), 1);
            tally.subtract(id, fact([id]), 1);
        }
        assert!(tally.rounds(100).is_empty());
    }
}
