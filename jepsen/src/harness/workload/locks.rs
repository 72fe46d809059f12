//! Programs on both mounts take turns under flock(2).

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use heliofs_jepsen::counter::Counting;
use heliofs_jepsen::{Recorder, Verdict};

use super::files::{nothing, unknown};
use crate::harness::crew::{Crew, attempt};
use crate::harness::mode::Mode;
use crate::harness::site::Roots;

/// Holds a number that is written over.
const COUNTER: u64 = 0;
/// Gets one number after the other appended.
const TURNS: u64 = 1;

/// Opens a file and reads it under its lock, which closing gives back. Of [`TURNS`], the numbers count that are in order.
fn locked(root: &Path, file: u64) -> io::Result<(File, u64)> {
    let mut options = File::options();
    options
        .read(true)
        .write(true)
        .append(file == TURNS)
        .create(true);
    let (mut open, mut bytes) = (
        options.open(root.join(format!("counter-{file}")))?,
        Vec::new(),
    );
    open.lock()?;
    open.read_to_end(&mut bytes)?;
    let mut numbers = bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes);
    let found = match file {
        COUNTER => numbers.next().unwrap_or(0),
        _ => numbers
            .zip(1..)
            .take_while(|(found, due)| found == due)
            .count() as u64,
    };
    Ok((open, found))
}

pub(super) fn counter(
    roots: &Roots,
    mode: Mode,
    history: &Arc<Recorder<Counting>>,
    crew: &mut Crew,
) {
    for name in 0..2 * roots.len() {
        let (at, history, mut file) = (Arc::clone(roots), Arc::clone(history), COUNTER);
        crew.hire(&format!("counts-{name}"), move |process| {
            file = COUNTER + TURNS - file;
            let (root, add) = (at[name % at.len()].read().clone(), |found| Counting::Add {
                file,
                found,
            });
            attempt(&history, process, add(None), |_| {
                let (open, found) = locked(&root, file).map_err(nothing)?;
                // With O_APPEND, Linux writes at the end whatever the offset is.
                open.write_all_at(&(found + 1).to_be_bytes(), 0)
                    .map_err(unknown)?;
                // A mount that is killed later takes nothing with it.
                mode.commit(open).map_err(unknown)?;
                Ok(add(Some(found)))
            });
        });
    }
}

/// What each mount finds at the end; it must find something.
pub(super) fn last_count(roots: &Roots, history: &Recorder<Counting>) -> Verdict {
    let mut cases = Vec::new();
    for (slot, root) in roots.iter().enumerate() {
        for file in [COUNTER, TURNS] {
            let last = |found| Counting::Last { file, found };
            let read = |_| Ok(last(Some(locked(&root.read(), file).map_err(nothing)?.1)));
            if !attempt(history, &format!("ends-{slot}"), last(None), read) {
                cases.push(format!("mount {slot} can't read counter {file}"));
            }
        }
    }
    Verdict::of(cases)
}
