//! The same changes in a directory of the volume and in one of the local disk: once they are committed, the other mount finds what the
//! local one has, then and at the end of the run. Each directory is recorded as a file with the one version 1.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use heliofs_jepsen::{Kind, Op, Recorder, Verdict, stream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Stage;
use super::files::{nothing, unknown};
use crate::harness::crew::attempt;
use crate::harness::mode::Mode;
use crate::harness::probe::write_and_close;
use crate::harness::site::Roots;

/// Makes the changes with this number in a directory.
pub(super) type Changes = fn(&Path, u64, Mode) -> io::Result<()>;

fn open(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}

/// Opens, changes and closes a file, and also returns the error of `close`.
fn edit(path: &Path, change: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    let file = open(path)?;
    change(&file)?;
    Ok(nix::unistd::close(file)?)
}

/// Overwrites, truncations and shared ranges, which leave sparse segments to compaction.
pub(super) fn rewrite(directory: &Path, number: u64, mode: Mode) -> io::Result<()> {
    let mut random = StdRng::seed_from_u64(number);
    let mut files = [open(&directory.join("a"))?, open(&directory.join("b"))?];
    for step in 0..20 {
        files.swap(0, random.random_range(0..2));
        let (at, length) = (
            random.random_range(0..200_000),
            random.random_range(1..150_000),
        );
        match random.random_range(0..8) {
            0 => files[0].set_len(at)?,
            1 | 2 => files[0].sync_all()?,
            3 | 4 => {
                let (mut from, mut to) = (0, at);
                while rustix::fs::copy_file_range(
                    &files[1],
                    Some(&mut from),
                    &files[0],
                    Some(&mut to),
                    1 << 30,
                )? > 0
                {}
            }
            _ => files[0].write_all_at(&stream::text(number << 8 | step, at, at + length), at)?,
        }
    }
    files.into_iter().try_for_each(|file| mode.commit(file))
}

/// One of all sequences of three of six changes.
pub(super) fn sequence(directory: &Path, number: u64, mode: Mode) -> io::Result<()> {
    let [a, b] = ["a", "b"].map(|name| directory.join(name));
    write_and_close(&a, &stream::text(number, 0, 9_000))?;
    for step in [1, 6, 36] {
        let changed = match number / step % 6 {
            0 => edit(&a, |it| {
                it.write_all_at(&stream::text(step, 0, 6_000), 5_000)
            }),
            1 => write_and_close(&b, &stream::text(step, 0, 100)),
            2 => edit(&a, |it| it.set_len(7_000)),
            3 => fs::rename(&a, &b),
            4 => fs::hard_link(&a, &b),
            _ => fs::remove_file(&a),
        };
        match changed {
            // The twin is refused as well, or differs in the end.
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists) => {}
            changed => changed?,
        }
    }
    // This fails if an ENOENT above came from a mount that is gone.
    let mut files = fs::read_dir(directory)?;
    if mode.defers() {
        files.try_for_each(|file| File::open(file?.path())?.sync_all())?;
    }
    mode.commit_directory(directory)
}

/// Links and content by name.
fn look(directory: &Path) -> io::Result<BTreeMap<OsString, (u64, Vec<u8>)>> {
    let files = fs::read_dir(directory)?.map(|file| {
        let file = file?;
        Ok((
            file.file_name(),
            (file.metadata()?.nlink(), fs::read(file.path())?),
        ))
    });
    files.collect()
}

/// See the module.
#[derive(Clone)]
pub(super) struct Twins {
    name: &'static str,
    roots: Roots,
    local: PathBuf,
    history: Arc<Recorder>,
}

impl Twins {
    pub(super) fn hire(stage: &mut Stage<'_>, history: &Arc<Recorder>, changes: Changes) -> Self {
        let local = stage.site.cluster.directory.join(stage.name);
        fs::create_dir(&local)
            .and_then(|()| stage.site.user.own(&local))
            .expect("the local disk works");
        let twins = Self {
            name: stage.name,
            roots: stage.site.roots(),
            local,
            history: Arc::clone(history),
        };
        let (own, mut file) = (twins.clone(), stage.random().random_range(0..1 << 30));
        let mode = stage.site.mode;
        stage.crew.hire(stage.name, move |process| {
            file += 1;
            let [here, _, local] = own.places(file);
            let make =
                |place: &Path| fs::create_dir(place).and_then(|()| changes(place, file, mode));
            if attempt(
                &own.history,
                process,
                Op::Write { file, version: 1 },
                |op| make(&here).map(|()| op).map_err(unknown),
            ) {
                make(&local).expect("the local disk works");
                own.compare(process, file);
            }
        });
        twins
    }

    /// Where it is written, where it is read, and its twin.
    fn places(&self, file: u64) -> [PathBuf; 3] {
        let root = |slot: u64| self.roots[slot as usize % 2].read().clone();
        [root(file), root(file + 1), self.local.clone()]
            .map(|root| root.join(format!("{}-{file}", self.name)))
    }

    /// Whether it could be read.
    fn compare(&self, process: &str, file: u64) -> bool {
        let ([_, there, local], found) = (self.places(file), |version| Op::Read { file, version });
        attempt(&self.history, process, found(None), |_| {
            let is_equal = look(&there).map_err(nothing)? == look(&local).map_err(nothing)?;
            Ok(found(Some(if is_equal { 1 } else { u64::MAX })))
        })
    }

    pub(super) fn last_reads(&self) -> Verdict {
        let unread = self
            .history
            .history()
            .events
            .into_iter()
            .filter_map(|event| match (event.kind, event.op) {
                (Kind::Ok, Op::Write { file, .. }) if !self.compare("ends", file) => {
                    Some(format!("{}-{file} can't be read", self.name))
                }
                _ => None,
            });
        Verdict::of(unread.collect())
    }
}
