//! Files that one mount overwrites while the other keeps them open.
//!
//! An open refreshes the kernel's caches, and names and attributes time out. The pages of a file
//! that stays open and keeps its size depend on invalidations alone.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use heliofs_jepsen::publish::{content, version_of};
use heliofs_jepsen::{Op, Recorder};

use super::Stage;
use super::files::{SHORT_LENGTHS, nothing, unknown};
use crate::harness::crew::attempt;
use crate::harness::mode::Mode;

const POLL: Duration = Duration::from_millis(20);

pub(super) fn hire(stage: &mut Stage<'_>, history: &Arc<Recorder>) {
    let (roots, history, mut file) = (stage.site.roots(), Arc::clone(history), 0);
    let mode = stage.site.mode;
    stage.crew.hire("watches-open-file", move |process| {
        file += 1;
        let name = format!("watched-{file}");
        let [here, there] = [file, file + 1].map(|it| roots[it as usize % 2].read().join(&name));
        let write = |version| {
            attempt(&history, process, Op::Write { file, version }, |op| {
                overwrite(mode, &here, file, version)
                    .map(|()| op)
                    .map_err(unknown)
            })
        };
        if !write(1) {
            return;
        }
        let (mut open, found) = (None, |version| Op::Read { file, version });
        attempt(&history, process, found(None), |_| {
            let open = open.insert(File::open(&there).map_err(nothing)?);
            Ok(found(Some(version_in(open, file).map_err(nothing)?)))
        });
        if let Some(open) = open
            && write(2)
        {
            attempt(&history, process, found(None), |_| {
                // An invalidation is neither atomic nor bound to a deadline. If it never
                // arrives, the crew reports this thread as stuck.
                while version_in(&open, file).map_err(nothing)? != 2 {
                    sleep(POLL);
                }
                Ok(found(Some(2)))
            });
        }
    });
}

/// All versions of a file have the same length, because a new size makes the kernel drop its pages.
fn lengths(file: u64) -> [u64; 1] {
    [SHORT_LENGTHS[file as usize % SHORT_LENGTHS.len()]]
}

fn overwrite(mode: Mode, path: &Path, file: u64, version: u64) -> io::Result<()> {
    let mut open = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    open.write_all(&content(file, version, &lengths(file)))?;
    mode.commit(open)
}

fn version_in(mut open: &File, file: u64) -> io::Result<u64> {
    // This fails once the mount is dead, whose pages the kernel would serve for ever.
    open.metadata()?;
    let mut bytes = Vec::new();
    open.rewind()?;
    open.read_to_end(&mut bytes)?;
    Ok(version_of(file, &bytes, &lengths(file)))
}
