//! Checks files that are written once, and closed without fsync.
//!
//! A file that a rename or link publishes is whole or missing, whatever fails. Every saved file is
//! whole unless a mount was absent since, and after an fsync of its directory even then.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use crate::absences::Absences;
use crate::call::{Malformed, calls};
use crate::history::History;
use crate::verdict::Verdict;

/// What a process does with such a file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "f")]
pub enum Checkpoint {
    /// Writes and closes the file, and gives it its final path.
    Save {
        /// Which file.
        file: u64,
        /// How it gets that path.
        method: Method,
        /// Whether an fsync of the directory follows.
        syncs_directory: bool,
    },
    /// Reads the file by its final path.
    Read {
        /// Which file.
        file: u64,
        /// The result, once there is one.
        found: Option<Found>,
    },
}

/// How a file gets its final path.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    /// It is created there, so readers may find a part of it.
    InPlace,
    /// It is renamed.
    Rename,
    /// It is linked, as in a maildir.
    Link,
    /// A directory above it is renamed.
    RenameAncestor,
}

/// What a reader found.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Found {
    /// The final name does not exist.
    Missing,
    /// The final name exists, but does not lead to the content that was written.
    Incomplete,
    /// Exactly what was written.
    Whole,
}

/// Checks every read.
///
/// Errors: the history is malformed.
pub fn check(history: &History<Checkpoint>, absences: &Absences) -> Result<Verdict, Malformed> {
    let calls = calls(history)?;
    let mut saves = HashMap::new();
    for call in &calls {
        if let Checkpoint::Save {
            file,
            method,
            syncs_directory,
        } = call.op
        {
            saves.insert(file, (call, method, syncs_directory));
        }
    }
    let cases = calls.iter().filter_map(|read| {
        let Checkpoint::Read { file, found } = read.op else {
            return None;
        };
        let (found, end, &(save, method, is_synced)) = (found?, read.end?, saves.get(&file)?);
        let was_saved = save.end.is_some_and(|saved| saved < read.begin);
        let why = match found {
            Found::Whole => return None,
            Found::Incomplete if method != Method::InPlace => "it was published",
            _ if was_saved && is_synced => "its directory was synced",
            _ if was_saved && !absences.between(history, save.begin, end) => "it was closed",
            _ => return None,
        };
        let reader = &read.process;
        Some(format!(
            "event {end}: {reader} found file {file} ({method:?}) {found:?} after {why}"
        ))
    });
    Ok(Verdict::of(cases.collect()))
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::Found::{Incomplete, Missing, Whole};
    use super::Method::{InPlace, Link, Rename, RenameAncestor};
    use super::*;
    use crate::call::tests::history;
    use crate::history::Kind::{self, Info, Invoke, Ok as Answered};

    /// The save lasts from 10 to 20 ms, and the read from 30 to 40 ms.
    fn save_and_read(save: (Method, bool, Kind), found: Found) -> History<Checkpoint> {
        let (method, syncs_directory, ended) = save;
        let save = Checkpoint::Save {
            file: 1,
            method,
            syncs_directory,
        };
        let read = |found| Checkpoint::Read { file: 1, found };
        let mut history = history([
            ("a", Invoke, save.clone()),
            ("a", ended, save),
            ("b", Invoke, read(None)),
            ("b", Answered, read(Some(found))),
        ]);
        for (event, at_ms) in history.events.iter_mut().zip([10, 20, 30, 40]) {
            event.at_ms = at_ms;
        }
        history
    }

    fn is_valid(save: (Method, bool, Kind), absent: RangeInclusive<u64>, found: Found) -> bool {
        let mut absences = Absences::default();
        absences.add(absent);
        check(&save_and_read(save, found), &absences).unwrap() == Verdict::Valid
    }

    #[test]
    fn without_deferral_only_a_save_that_failed_may_be_missing() {
        for method in [InPlace, Rename, Link, RenameAncestor] {
            let passes = |ended, found| {
                let history = save_and_read((method, false, ended), found);
                check(&history, &Absences::default()).unwrap() == Verdict::Valid
            };
            assert!(!passes(Answered, Missing));
            assert!(!passes(Answered, Incomplete));
            assert!(passes(Answered, Whole));
            assert!(passes(Info, Missing));
        }
    }

    #[test]
    fn nothing_excuses_a_published_file_that_is_incomplete() {
        for method in [Rename, Link, RenameAncestor] {
            for ended in [Answered, Info] {
                assert!(!is_valid((method, false, ended), 0..=50, Incomplete));
                assert!(is_valid((method, false, ended), 0..=50, Missing));
            }
        }
    }

    #[test]
    fn only_an_absence_between_the_save_and_the_read_excuses_a_lost_close() {
        let closed = (InPlace, false, Answered);
        for found in [Missing, Incomplete] {
            assert!(is_valid(closed, 22..=25, found));
            assert!(!is_valid(closed, 0..=9, found));
            assert!(!is_valid(closed, 41..=50, found));
        }
        assert!(is_valid(closed, 0..=9, Whole));
    }

    #[test]
    fn a_successful_fsync_of_the_directory_outlasts_the_mount() {
        assert!(!is_valid((InPlace, true, Answered), 22..=25, Incomplete));
        assert!(!is_valid((Link, true, Answered), 22..=25, Missing));
        assert!(is_valid((InPlace, true, Info), 0..=9, Incomplete));
    }
}
