//! A small directory: names that are made, linked, moved, removed and listed by several processes at once.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::call::{Call, Malformed, Outcome, calls};
use crate::history::History;
use crate::linear::{self, Model};
use crate::verdict::Verdict;

/// What a change was answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// It took effect; on this inode.
    Done(u64),
    /// The new name is taken.
    Exists,
    /// There is no such name.
    Absent,
}

/// What a process does in a directory. Answers are absent in invocations.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "f")]
pub enum Naming {
    /// A new file, where there is no such name.
    Make {
        /// Which directory.
        dir: u64,
        /// Its name.
        name: u8,
        /// What was answered.
        answer: Option<Answer>,
    },
    /// One more name for a file, where there is no such name.
    Link {
        /// Which directory.
        dir: u64,
        /// The file, as its maker was told.
        ino: u64,
        /// The name that it gets.
        to: u8,
        /// What was answered.
        answer: Option<Answer>,
    },
    /// A new name for a file, also if something else has that.
    Move {
        /// Which directory.
        dir: u64,
        /// The name that it has.
        name: u8,
        /// The one it gets.
        to: u8,
        /// What was answered.
        answer: Option<Answer>,
    },
    /// Takes a name away.
    Remove {
        /// Which directory.
        dir: u64,
        /// Which.
        name: u8,
        /// What was answered.
        answer: Option<Answer>,
    },
    /// All names, and the inodes that they stand for.
    List {
        /// Which directory.
        dir: u64,
        /// What was found.
        names: Option<BTreeMap<u8, u64>>,
    },
}

impl Naming {
    /// Which directory.
    pub fn dir(&self) -> u64 {
        match self {
            Self::Make { dir, .. }
            | Self::Link { dir, .. }
            | Self::Move { dir, .. }
            | Self::Remove { dir, .. }
            | Self::List { dir, .. } => *dir,
        }
    }
}

/// What a name stands for.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum File {
    /// The inode that its maker was told.
    Inode(u64),
    /// Its maker was told nothing: that call made it.
    MadeBy(usize),
}

impl File {
    /// Whether it may be this inode.
    fn may_be(self, ino: u64) -> bool {
        match self {
            Self::Inode(known) => known == ino,
            Self::MadeBy(_) => true,
        }
    }
}

/// One directory.
#[derive(Clone, Copy, Debug)]
pub struct OneDirectory;

impl Model for OneDirectory {
    type Op = Naming;
    type State = BTreeMap<u8, File>;

    fn initial(&self) -> Self::State {
        BTreeMap::new()
    }

    fn step(&self, state: &Self::State, call: &Call<Naming>) -> Option<Self::State> {
        let answered = call.outcome() == Outcome::Answered;
        // Why a change has no effect here, or what it is about.
        let judge =
            |answer: &Option<Answer>, does: Result<Option<File>, Answer>| match (answer, does) {
                _ if !answered => true,
                (Some(Answer::Done(ino)), Ok(file)) => file.is_none_or(|file| file.may_be(*ino)),
                (Some(answer), Err(refusal)) => *answer == refusal,
                _ => false,
            };
        let mut after = state.clone();
        let fits = match &call.op {
            Naming::List { names: None, .. } => true,
            Naming::List {
                names: Some(names), ..
            } => {
                names.len() == state.len()
                    && names
                        .iter()
                        .zip(state)
                        .all(|((name, ino), (known, file))| name == known && file.may_be(*ino))
            }
            Naming::Make { name, answer, .. } => {
                let does = if state.contains_key(name) {
                    Err(Answer::Exists)
                } else {
                    Ok(None)
                };
                if does.is_ok() {
                    let made = match answer {
                        Some(Answer::Done(ino)) if answered => File::Inode(*ino),
                        _ => File::MadeBy(call.begin),
                    };
                    after.insert(*name, made);
                }
                judge(answer, does)
            }
            Naming::Link {
                ino, to, answer, ..
            } => {
                let file = File::Inode(*ino);
                let does = if state.contains_key(to) {
                    Err(Answer::Exists)
                } else if state.values().any(|it| *it == file) {
                    after.insert(*to, file);
                    Ok(Some(file))
                } else {
                    Err(Answer::Absent)
                };
                judge(answer, does)
            }
            Naming::Move {
                name, to, answer, ..
            } => {
                let does = state
                    .get(name)
                    .map(|file| Some(*file))
                    .ok_or(Answer::Absent);
                // To itself: nothing happens.
                if let Ok(Some(file)) = does
                    && state.get(to) != Some(&file)
                {
                    after.remove(name);
                    after.insert(*to, file);
                }
                judge(answer, does)
            }
            Naming::Remove { name, answer, .. } => {
                let does = after.remove(name).map(Some).ok_or(Answer::Absent);
                judge(answer, does)
            }
        };
        fits.then_some(after)
    }

    fn only_looks(&self, call: &Call<Naming>) -> bool {
        let answered = call.outcome() == Outcome::Answered;
        match &call.op {
            Naming::List { .. } => true,
            Naming::Make { answer, .. }
            | Naming::Link { answer, .. }
            | Naming::Move { answer, .. }
            | Naming::Remove { answer, .. } => {
                answered && matches!(answer, Some(Answer::Exists | Answer::Absent))
            }
        }
    }
}

/// One directory of a volume with a trash. A removed file keeps a name there, so a link to it
/// must succeed.
struct WithTrash;

impl Model for WithTrash {
    type Op = Naming;
    type State = BTreeMap<u8, File>;

    fn initial(&self) -> Self::State {
        OneDirectory.initial()
    }

    fn step(&self, state: &Self::State, call: &Call<Naming>) -> Option<Self::State> {
        match &call.op {
            Naming::Link {
                ino, to, answer, ..
            } if !state.contains_key(to) => {
                let fits =
                    call.outcome() != Outcome::Answered || *answer == Some(Answer::Done(*ino));
                let mut after = state.clone();
                after.insert(*to, File::Inode(*ino));
                fits.then_some(after)
            }
            _ => OneDirectory.step(state, call),
        }
    }

    fn only_looks(&self, call: &Call<Naming>) -> bool {
        OneDirectory.only_looks(call)
    }
}

/// Checks each directory by itself.
///
/// Errors: the record makes no sense.
pub fn check(history: &History<Naming>) -> Result<Verdict, Malformed> {
    check_against(&OneDirectory, history)
}

/// As [`check`], for a volume whose trash keeps every file that the history removes.
///
/// Errors: the history is malformed.
pub fn check_with_trash(history: &History<Naming>) -> Result<Verdict, Malformed> {
    check_against(&WithTrash, history)
}

fn check_against(
    model: &impl Model<Op = Naming>,
    history: &History<Naming>,
) -> Result<Verdict, Malformed> {
    let mut of_dir = BTreeMap::<u64, Vec<_>>::new();
    for call in calls(history)? {
        of_dir.entry(call.op.dir()).or_default().push(call);
    }
    let verdicts = of_dir.values().map(|calls| linear::check(model, calls));
    Ok(verdicts.fold(Verdict::Valid, Verdict::and))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::tests::history;
    use crate::history::Kind::{self, Info, Invoke, Ok as Answered};

    fn make(name: u8, answer: Answer) -> Naming {
        Naming::Make {
            dir: 1,
            name,
            answer: Some(answer),
        }
    }

    fn moved(name: u8, to: u8, answer: Answer) -> Naming {
        Naming::Move {
            dir: 1,
            name,
            to,
            answer: Some(answer),
        }
    }

    fn list(names: &[(u8, u64)]) -> Naming {
        Naming::List {
            dir: 1,
            names: Some(names.iter().copied().collect()),
        }
    }

    fn verdict(events: Vec<(&'static str, Kind, Naming)>) -> Verdict {
        check(&history(events)).unwrap()
    }

    fn one_by_one(ops: &[Naming]) -> Vec<(&'static str, Kind, Naming)> {
        ops.iter()
            .flat_map(|op| [("a", Invoke, op.clone()), ("a", Answered, op.clone())])
            .collect()
    }

    #[test]
    fn names_follow_their_files() {
        let ops = [
            make(1, Answer::Done(9)),
            moved(1, 2, Answer::Done(9)),
            moved(2, 2, Answer::Done(9)),
            make(1, Answer::Done(10)),
            moved(2, 1, Answer::Done(9)),
            list(&[(1, 9)]),
            moved(2, 1, Answer::Absent),
        ];
        assert_eq!(verdict(one_by_one(&ops)), Verdict::Valid);
    }

    #[test]
    fn a_lost_name_a_doubled_one_and_a_wrong_inode_are_refused() {
        let made = make(1, Answer::Done(9));
        for bad in [
            vec![made.clone(), list(&[])],
            vec![
                made.clone(),
                moved(1, 2, Answer::Done(9)),
                list(&[(1, 9), (2, 9)]),
            ],
            vec![made.clone(), list(&[(1, 8)])],
            vec![make(1, Answer::Exists)],
            vec![made, make(1, Answer::Done(10))],
        ] {
            assert!(
                matches!(verdict(one_by_one(&bad)), Verdict::Invalid(_)),
                "{bad:?}"
            );
        }
    }

    #[test]
    fn only_a_file_with_a_name_gets_another() {
        let link = |ino, answer| Naming::Link {
            dir: 1,
            ino,
            to: 2,
            answer: Some(answer),
        };
        let made = make(1, Answer::Done(9));
        let good = [
            made.clone(),
            link(8, Answer::Absent),
            link(9, Answer::Done(9)),
            link(9, Answer::Exists),
            // Both names stay.
            moved(1, 2, Answer::Done(9)),
            list(&[(1, 9), (2, 9)]),
        ];
        assert_eq!(verdict(one_by_one(&good)), Verdict::Valid);
        for bad in [
            link(8, Answer::Done(8)),
            link(9, Answer::Exists),
            link(9, Answer::Absent),
        ] {
            let verdict = verdict(one_by_one(&[made.clone(), bad.clone()]));
            assert!(matches!(verdict, Verdict::Invalid(_)), "{bad:?}");
        }
    }

    #[test]
    fn a_file_whose_maker_was_told_nothing_may_be_any_inode() {
        let lost = Naming::Make {
            dir: 1,
            name: 1,
            answer: None,
        };
        let begun = vec![("b", Invoke, lost.clone()), ("b", Info, lost)];
        let then = |ops: &[Naming]| verdict([begun.clone(), one_by_one(ops)].concat());
        assert_eq!(then(&[list(&[]), list(&[(1, 5)])]), Verdict::Valid);
        assert!(matches!(
            then(&[list(&[(1, 5)]), list(&[])]),
            Verdict::Invalid(_)
        ));
    }
}
