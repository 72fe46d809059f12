//! A worker is killed in the middle of random changes, and all acknowledged ones must survive.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::mpsc;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::survival::assert_survived;
use super::{VOLUME, cluster};
use crate::support::{Mount, noise, scratch};

const NAMES: u32 = 16;
const STEPS: u32 = 80;

enum Change {
    Replace(Bytes),
    Append(Bytes),
    Truncate(u64),
    Rename(String),
    Remove,
}

struct Step {
    name: String,
    change: Change,
}

impl Step {
    /// Draws a step that succeeds in `model`.
    fn draw(random: &mut StdRng, model: &Path) -> Self {
        let [name, target] = [(); 2].map(|()| random.random_range(0..NAMES).to_string());
        // Both inline files and those that need the bucket.
        let longest = if random.random() { 500 } else { 20_000 };
        let length: usize = random.random_range(1..longest);
        let kinds = if model.join(&name).exists() { 6 } else { 3 };
        let change = match random.random_range(0..kinds) {
            0 => Change::Replace(noise(length, random.random())),
            1 | 2 => Change::Append(noise(length, random.random())),
            3 => Change::Truncate(length as u64),
            4 => Change::Rename(target),
            _ => Change::Remove,
        };
        Self { name, change }
    }

    fn apply(&self, root: &Path) -> io::Result<()> {
        let path = root.join(&self.name);
        let mut file = match &self.change {
            Change::Rename(target) => return fs::rename(path, root.join(target)),
            Change::Remove => return fs::remove_file(path),
            Change::Replace(_) => File::create(path)?,
            _ => File::options().append(true).create(true).open(path)?,
        };
        match &self.change {
            Change::Replace(data) | Change::Append(data) => file.write_all(data)?,
            Change::Truncate(length) => file.set_len(*length)?,
            Change::Rename(_) | Change::Remove => {}
        }
        Ok(nix::unistd::close(file)?)
    }

    /// The crash has failed this step. Applies as much of it to `model` as it did in `directory`.
    fn settle(&self, directory: &Path, model: &Path) {
        let (path, modelled) = (directory.join(&self.name), model.join(&self.name));
        if !path.try_exists().unwrap() {
            if matches!(self.change, Change::Rename(_) | Change::Remove) {
                self.apply(model).unwrap();
            }
            return;
        }
        let found = fs::read(&path).unwrap();
        let before = fs::read(&modelled).unwrap_or_default();
        let is_partial = match &self.change {
            Change::Replace(data) => data.starts_with(&found),
            Change::Append(data) => {
                found.starts_with(&before) && data.starts_with(&found[before.len()..])
            }
            Change::Truncate(length) if *length == found.len() as u64 => {
                self.apply(model).unwrap();
                false
            }
            _ => false,
        };
        if is_partial {
            fs::write(modelled, found).unwrap();
        }
    }
}

/// Makes changes until the crash fails one, which it returns.
fn crash_among_steps(mount: &Mount, name: &str, model: &Path, random: &mut StdRng) -> Option<Step> {
    let fatal = random.random_range(STEPS / 2..STEPS);
    std::thread::scope(|scope| {
        let (trigger, triggered) = mpsc::channel();
        scope.spawn(move || {
            if triggered.recv().is_ok() {
                mount.crash_worker();
            }
        });
        for number in 0..STEPS {
            if number == fatal {
                trigger.send(()).unwrap();
            }
            let step = Step::draw(random, model);
            if let Err(error) = step.apply(&mount.join(name)) {
                // The second error is that of Linux before 6.9.
                let is_crash = matches!(error.raw_os_error(), Some(libc::EIO | libc::ECONNABORTED));
                assert!(number >= fatal && is_crash, "step {number}: {error}");
                return Some(step);
            }
            step.apply(model).unwrap();
        }
        None
    })
}

fn assert_random_changes_survive(flags: &[&str]) {
    let seed = std::env::var("HELIOFS_SEED").map_or(1, |text| text.parse().unwrap());
    println!("HELIOFS_SEED={seed}");
    let mut seeds = StdRng::seed_from_u64(seed);
    let cluster = cluster();
    let (mount, other) = (Mount::of(&cluster, VOLUME, flags), cluster.mount(VOLUME));
    // The keeper would give up at the fifth crash.
    for name in ["first", "second", "third", "fourth"] {
        let (model, mut random) = (scratch(), StdRng::seed_from_u64(seeds.random()));
        fs::create_dir(mount.join(name)).unwrap();
        if let Some(failed) = crash_among_steps(&mount, name, model.path(), &mut random) {
            failed.settle(&mount.join(name), model.path());
        }
        assert_survived(&cluster, &mount, &other, name, model.path());
    }
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn everything_that_was_acknowledged_survives_crashes_at_random_moments() {
    assert_random_changes_survive(&[]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn deferred_changes_survive_crashes_at_random_moments() {
    assert_random_changes_survive(&["--deferred"]);
}
