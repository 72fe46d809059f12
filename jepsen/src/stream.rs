//! Files that only grow: what an fsync or a close confirmed is there for everybody, and nothing else than was written.
//!
//! Everything that is ever appended to a file is one endless text that follows from its number, so that a reader knows each byte.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use crate::absences::Absences;
use crate::call::{Malformed, calls};
use crate::history::History;
use crate::verdict::Verdict;

/// What a process does with such a file. Each has one writer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "f")]
pub enum Growing {
    /// Writes behind what is there.
    Append {
        /// Which file.
        file: u64,
        /// Its length then.
        to: u64,
    },
    /// fsync(2)
    Sync {
        /// Which file.
        file: u64,
        /// Its length.
        to: u64,
    },
    /// close(2)
    Close {
        /// Which file.
        file: u64,
        /// Its length.
        to: u64,
    },
    /// Opens it, and reads it to its end.
    Read {
        /// Which file.
        file: u64,
        /// What was found.
        found: Option<Found>,
    },
}

impl Growing {
    /// Which file it is about.
    pub fn file(&self) -> u64 {
        match self {
            Self::Append { file, .. }
            | Self::Sync { file, .. }
            | Self::Close { file, .. }
            | Self::Read { file, .. } => *file,
        }
    }
}

/// What a reader found.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Found {
    /// The text's first bytes.
    Bytes(u64),
    /// Another byte at this place.
    Wrong(u64),
}

/// A line of a file's text: three numbers in hexadecimal. By hand, since `format!` took a quarter of the simulation's time.
fn line(file: u64, number: u64) -> [u8; LINE as usize] {
    let mixed = (file ^ number.rotate_left(17)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut line = [b' '; LINE as usize];
    for (field, value) in line
        .as_chunks_mut::<21>()
        .0
        .iter_mut()
        .zip([file, number, mixed])
    {
        for (digit, place) in field.iter_mut().zip((0..16).rev()) {
            *digit = b"0123456789abcdef"[(value >> (4 * place)) as usize % 16];
        }
    }
    line[LINE as usize - 1] = b'\n';
    line
}

/// Each line has as many bytes.
const LINE: u64 = 64;

/// Bytes `from..to` of a file's text.
pub fn text(file: u64, from: u64, to: u64) -> Vec<u8> {
    let lines: Vec<_> = (from / LINE..to.div_ceil(LINE))
        .map(|number| line(file, number))
        .collect();
    let begin = usize::try_from(from % LINE).unwrap_or_default();
    let length = usize::try_from(to - from).unwrap_or(usize::MAX);
    lines.as_flattened()[begin..][..length].to_vec()
}

/// What `bytes`, read from a file's beginning, are.
pub fn found(file: u64, bytes: &[u8]) -> Found {
    let expected = text(file, 0, bytes.len() as u64);
    match bytes
        .iter()
        .zip(&expected)
        .position(|(found, expected)| found != expected)
    {
        Some(at) => Found::Wrong(at as u64),
        None => Found::Bytes(bytes.len() as u64),
    }
}

/// Checks every read. `closes`: whether a close counts as a confirmation: it does not
/// if mounts defer, and may die or be partitioned at any time.
///
/// Errors: the record makes no sense.
pub fn check(history: &History<Growing>, closes: bool) -> Result<Verdict, Malformed> {
    let mut absences = Absences::default();
    if !closes {
        absences.add(0..=u64::MAX);
    }
    check_except(history, &absences)
}

/// Checks every read. A close counts as a confirmation unless a mount was absent since it began.
///
/// Errors: the history is malformed.
pub fn check_except(history: &History<Growing>, absences: &Absences) -> Result<Verdict, Malformed> {
    let calls = calls(history)?;
    let mut closed: HashMap<u64, Vec<_>> = HashMap::new();
    // (event, length): confirmed when, and begun when.
    let mut confirmed: HashMap<u64, Vec<(usize, u64)>> = HashMap::new();
    let mut begun: HashMap<u64, Vec<(usize, u64)>> = HashMap::new();
    for call in &calls {
        match (&call.op, call.end) {
            (Growing::Append { file, to }, _) => {
                begun.entry(*file).or_default().push((call.begin, *to))
            }
            (Growing::Sync { file, to }, Some(end)) => {
                confirmed.entry(*file).or_default().push((end, *to))
            }
            (Growing::Close { file, to }, Some(end)) => closed
                .entry(*file)
                .or_default()
                .push((call.begin..end, *to)),
            _ => {}
        }
    }
    let longest = |of: &HashMap<u64, Vec<(usize, u64)>>, file: &u64, before: usize| {
        let known = of.get(file).into_iter().flatten();
        known
            .filter(|(when, _)| *when < before)
            .map(|(_, to)| *to)
            .max()
            .unwrap_or(0)
    };
    let mut cases = Vec::new();
    for call in &calls {
        let (
            Growing::Read {
                file,
                found: Some(found),
            },
            Some(end),
        ) = (&call.op, call.end)
        else {
            continue;
        };
        let who = format!("event {end}: {} found", call.process);
        let least = closed
            .get(file)
            .into_iter()
            .flatten()
            .filter(|(close, _)| {
                close.end < call.begin && !absences.between(history, close.start, end)
            })
            .map(|(_, to)| *to)
            .fold(longest(&confirmed, file, call.begin), u64::max);
        match found {
            Found::Wrong(at) => cases.push(format!(
                "{who} a byte that nobody wrote at {at} of file {file}"
            )),
            Found::Bytes(length) if *length < least => {
                cases.push(format!(
                    "{who} {length} bytes in file {file}, of which {least} were confirmed"
                ));
            }
            Found::Bytes(length) if *length > longest(&begun, file, end) => {
                cases.push(format!(
                    "{who} {length} bytes in file {file}, more than were written"
                ));
            }
            Found::Bytes(_) => {}
        }
    }
    Ok(Verdict::of(cases))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::tests::history;
    use crate::history::Kind::{self, Info, Invoke, Ok as Answered};

    fn events(ops: &[(Growing, Kind)]) -> History<Growing> {
        history(
            ops.iter()
                .flat_map(|(op, end)| [("a", Invoke, op.clone()), ("a", *end, op.clone())]),
        )
    }

    fn read(found: Found) -> (Growing, Kind) {
        (
            Growing::Read {
                file: 1,
                found: Some(found),
            },
            Answered,
        )
    }

    const APPENDED: (Growing, Kind) = (Growing::Append { file: 1, to: 100 }, Answered);

    #[test]
    fn an_absence_at_another_time_excuses_no_lost_close() {
        let closed = (Growing::Close { file: 1, to: 100 }, Answered);
        let lost = events(&[APPENDED, closed, read(Found::Bytes(0))]);
        let mut absences = Absences::default();
        absences.add(5..=9);
        assert_ne!(check_except(&lost, &absences), Ok(Verdict::Valid));
        absences.add(0..=1);
        assert_eq!(check_except(&lost, &absences), Ok(Verdict::Valid));
    }

    #[test]
    fn without_deferral_only_a_close_that_failed_may_lose_data() {
        for (ended, is_valid) in [(Answered, false), (Info, true)] {
            let close = (Growing::Close { file: 1, to: 100 }, ended);
            let short = events(&[APPENDED, close, read(Found::Bytes(99))]);
            let verdict = check_except(&short, &Absences::default()).unwrap();
            assert_eq!(verdict == Verdict::Valid, is_valid);
        }
    }

    #[test]
    fn the_text_is_the_same_whatever_part_is_asked_for() {
        let whole = text(7, 0, 1000);
        assert_eq!(whole.len(), 1000);
        assert_eq!(text(7, 130, 700), whole[130..700]);
        assert_eq!(found(7, &whole[..999]), Found::Bytes(999));
        assert_ne!(text(8, 0, 1000), whole);
        let mut zeros = whole;
        zeros[300..310].fill(0);
        assert_eq!(found(7, &zeros), Found::Wrong(300));
    }

    #[test]
    fn what_was_confirmed_must_be_there() {
        let sync = (Growing::Sync { file: 1, to: 100 }, Answered);
        let short = events(&[APPENDED, sync.clone(), read(Found::Bytes(99))]);
        assert!(matches!(check(&short, true).unwrap(), Verdict::Invalid(_)));
        let whole = events(&[APPENDED, sync, read(Found::Bytes(100))]);
        assert_eq!(check(&whole, true).unwrap(), Verdict::Valid);
        let unsynced = events(&[
            APPENDED,
            (Growing::Sync { file: 1, to: 100 }, Info),
            read(Found::Bytes(0)),
        ]);
        assert_eq!(check(&unsynced, true).unwrap(), Verdict::Valid);
        let closed = events(&[
            APPENDED,
            (Growing::Close { file: 1, to: 100 }, Answered),
            read(Found::Bytes(0)),
        ]);
        assert!(matches!(check(&closed, true).unwrap(), Verdict::Invalid(_)));
        assert_eq!(check(&closed, false).unwrap(), Verdict::Valid);
    }

    #[test]
    fn what_nobody_wrote_must_not_be_there() {
        for found in [Found::Wrong(3), Found::Bytes(101)] {
            let verdict = check(&events(&[APPENDED, read(found)]), true).unwrap();
            assert!(matches!(verdict, Verdict::Invalid(_)), "{found:?}");
        }
    }
}
