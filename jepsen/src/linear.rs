//! Linearizability: is there an order, of all operations, that explains every answer and keeps what ended before something else
//! began in front of it?
//!
//! The history is walked once. At each moment the checker knows every state that the system may be in, together with which of the
//! operations under way have taken effect there ("just in time", after Lowe, *Testing for linearizability*, 2017).

use std::collections::HashSet;
use std::fmt::{Debug, Write as _};
use std::hash::Hash;

use crate::call::{Call, Outcome};
use crate::verdict::Verdict;

/// What the system is meant to do.
pub trait Model {
    /// Its operations.
    type Op: Clone + Debug;
    /// What it remembers.
    type State: Clone + Eq + Hash;

    /// Before the first operation.
    fn initial(&self) -> Self::State;

    /// The state after an operation; `None` if it can't have been answered so. Of one without an answer only the question counts.
    fn step(&self, state: &Self::State, call: &Call<Self::Op>) -> Option<Self::State>;

    /// Whether an operation changes nothing for certain.
    fn only_looks(&self, call: &Call<Self::Op>) -> bool;
}

/// States that are looked at before the checker gives up.
const STATES_MAX: usize = 400_000;

/// Operations under way, or without an answer, at one time: bits of a `u128`.
const OPEN_MAX: usize = 128;

/// Which operation can't be explained.
enum Found {
    Order,
    /// The index of the first call whose answer fits no order.
    None(usize),
    TooMany(&'static str),
}

/// Looks for an order.
pub fn check<M: Model>(model: &M, calls: &[Call<M::Op>]) -> Verdict {
    match search(model, calls) {
        Found::Order => Verdict::Valid,
        Found::TooMany(what) => Verdict::Unknown(format!("{what}: give it less to do at a time")),
        Found::None(at) => Verdict::Invalid(vec![explain(model, calls, at)]),
    }
}

/// Beginnings and ends, in the order of the history.
fn moments<O>(calls: &[Call<O>]) -> Vec<(usize, usize, bool)> {
    let begins = calls
        .iter()
        .enumerate()
        .map(|(at, call)| (call.begin, at, false));
    let ends = calls
        .iter()
        .enumerate()
        .filter_map(|(at, call)| Some((call.end?, at, true)));
    let mut moments: Vec<_> = begins.chain(ends).collect();
    moments.sort_unstable();
    moments
}

fn search<M: Model>(model: &M, calls: &[Call<M::Op>]) -> Found {
    // Which call has which bit; a bit is free again once every state has its call.
    let mut open: Vec<Option<usize>> = Vec::new();
    let mut states = HashSet::from([(model.initial(), 0u128)]);
    for (_, at, ends) in moments(calls) {
        if !ends {
            if calls[at].end.is_none() && model.only_looks(&calls[at]) {
                continue;
            }
            match open.iter().position(Option::is_none) {
                Some(free) => open[free] = Some(at),
                None if open.len() == OPEN_MAX => {
                    return Found::TooMany("too many operations without an answer");
                }
                None => open.push(Some(at)),
            }
            continue;
        }
        let Some(slot) = open.iter().position(|call| *call == Some(at)) else {
            unreachable!("a call ends once, after it began");
        };
        let bit = 1u128 << slot;
        let mut next = HashSet::new();
        let mut seen: HashSet<(M::State, u128)> = HashSet::new();
        let mut todo: Vec<_> = states
            .drain()
            .map(|state| looked(model, calls, &open, state))
            .collect();
        while let Some((state, done)) = todo.pop() {
            if done & bit != 0 {
                next.insert((state, done & !bit));
                continue;
            }
            for (other, call) in open.iter().enumerate() {
                let Some(call) = call.filter(|_| done & (1 << other) == 0) else {
                    continue;
                };
                if let Some(after) = model.step(&state, &calls[call]) {
                    let after = looked(model, calls, &open, (after, done | 1 << other));
                    if seen.insert(after.clone()) {
                        todo.push(after);
                    }
                }
            }
            if seen.len() > STATES_MAX {
                return Found::TooMany("too many possible orders");
            }
        }
        if next.is_empty() {
            return Found::None(at);
        }
        open[slot] = None;
        states = next;
    }
    Found::Order
}

/// What only looks, and fits, is taken at once: that forbids nothing later, and leaves fewer orders to try.
fn looked<M: Model>(
    model: &M,
    calls: &[Call<M::Op>],
    open: &[Option<usize>],
    (state, mut done): (M::State, u128),
) -> (M::State, u128) {
    for (slot, call) in open.iter().enumerate() {
        let Some(call) = call.map(|at| &calls[at]) else {
            continue;
        };
        if model.only_looks(call) && model.step(&state, call).is_some() {
            done |= 1 << slot;
        }
    }
    (state, done)
}

/// The fewest answers that contradict each other: those without which the rest could still be explained.
fn explain<M: Model>(model: &M, calls: &[Call<M::Op>], failed: usize) -> String {
    let last = calls[failed].end;
    let mut kept: Vec<Call<M::Op>> = calls
        .iter()
        .filter(|call| Some(call.begin) < last)
        .cloned()
        .collect();
    for call in &mut kept {
        // What ended later may have taken effect by then.
        call.end = call.end.filter(|end| Some(*end) <= last);
    }
    // Looks first: the search gets shorter without them, and longer with each answer that is forgotten.
    for at in (0..kept.len()).rev() {
        if model.only_looks(&kept[at]) {
            let look = kept.remove(at);
            if !matches!(search(model, &kept), Found::None(_)) {
                kept.insert(at, look);
            }
        }
    }
    for at in (0..kept.len()).rev() {
        if model.only_looks(&kept[at]) || kept[at].outcome() != Outcome::Answered {
            continue;
        }
        let end = kept[at].end.take();
        match search(model, &kept) {
            Found::None(_) => {}
            Found::Order => kept[at].end = end,
            Found::TooMany(_) => {
                kept[at].end = end;
                break;
            }
        }
    }
    let mut text = "no order explains these answers:".to_owned();
    let (answers, rest): (Vec<_>, Vec<_>) = kept.iter().partition(|call| call.end.is_some());
    for call in answers {
        let end = call.end.unwrap_or(call.begin);
        write!(
            text,
            " [{}–{end} {} {:?}]",
            call.begin, call.process, call.op
        )
        .expect("a string takes everything");
    }
    if !rest.is_empty() {
        write!(
            text,
            ", whenever {} other changes took effect, or not",
            rest.len()
        )
        .expect("a string takes everything");
    }
    text
}
