//! Files that are replaced as a whole, by renaming a new one over the old: a reader finds one version, never a mixture, and none
//! older than the last that was there before it looked.

use std::collections::HashMap;

use crate::call::{Malformed, calls};
use crate::history::{History, Op};
use crate::verdict::Verdict;

/// A version's content: its number, and text that only this version has, of one of the `lengths`.
pub fn content(file: u64, version: u64, lengths: &[u64]) -> Vec<u8> {
    let length = lengths[version as usize % lengths.len()];
    [
        &version.to_le_bytes()[..],
        &crate::stream::text(file << 40 | version, 0, length),
    ]
    .concat()
}

/// Which version `bytes` are; one that nobody wrote for what is none.
pub fn version_of(file: u64, bytes: &[u8], lengths: &[u64]) -> u64 {
    let version = bytes.first_chunk().copied().map(u64::from_le_bytes);
    let is_it = |version: &u64| {
        *version <= u64::from(u32::MAX) && bytes == content(file, *version, lengths)
    };
    version.filter(is_it).unwrap_or(u64::MAX)
}

/// Checks every read. Versions of a file rise; each file has one writer, who goes on with the next version after a failure.
///
/// Errors: the record makes no sense.
pub fn check(history: &History<Op>) -> Result<Verdict, Malformed> {
    let calls = calls(history)?;
    let mut writes: HashMap<u64, Vec<(usize, Option<usize>, u64)>> = HashMap::new();
    for call in &calls {
        if let Op::Write { file, version } = call.op {
            writes
                .entry(file)
                .or_default()
                .push((call.begin, call.end, version));
        }
    }
    let mut cases = Vec::new();
    for call in &calls {
        let (
            Op::Read {
                file,
                version: Some(found),
            },
            Some(end),
        ) = (&call.op, call.end)
        else {
            continue;
        };
        let of_file = writes.get(file).map_or(&[][..], Vec::as_slice);
        let there = of_file
            .iter()
            .filter(|(_, ended, _)| ended.is_some_and(|ended| ended < call.begin));
        let least = there.map(|(.., version)| *version).max().unwrap_or(0);
        let known = *found == 0
            || of_file
                .iter()
                .any(|(begun, _, version)| version == found && *begun < end);
        let who = format!(
            "event {end}: {} found version {found} of file {file}",
            call.process
        );
        if !known {
            cases.push(format!("{who}, which nobody had written"));
        } else if *found < least {
            cases.push(format!("{who}, after version {least} was there"));
        }
    }
    Ok(Verdict::of(cases))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::tests::history;
    use crate::history::Kind::{Info, Invoke, Ok as Answered};

    fn write(version: u64) -> Op {
        Op::Write { file: 1, version }
    }

    fn read(version: u64) -> Op {
        Op::Read {
            file: 1,
            version: Some(version),
        }
    }

    #[test]
    fn readers_find_the_last_version_or_one_that_is_under_way() {
        let with = |found| {
            let events = [
                ("w", Invoke, write(1)),
                ("w", Answered, write(1)),
                ("w", Invoke, write(2)),
                ("r", Invoke, read(found)),
                ("r", Answered, read(found)),
                ("w", Info, write(2)),
                ("w", Invoke, write(3)),
            ];
            check(&history(events)).unwrap()
        };
        assert_eq!(with(1), Verdict::Valid);
        assert_eq!(with(2), Verdict::Valid);
        for bad in [0, 3, 9] {
            assert!(matches!(with(bad), Verdict::Invalid(_)), "{bad}");
        }
    }
}
