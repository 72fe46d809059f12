//! Things that get one version after the other in one place, and are read in another: contents, attributes, objects, mirrored files.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use heliofs_jepsen::publish::{content, version_of};
use heliofs_jepsen::{Op, Recorder};
use rand::RngExt;

use super::Stage;
use super::files::{LENGTHS, content_of, nothing, unknown};
use crate::HELIOFS;
use crate::harness::crew::{Lost, attempt};
use crate::harness::mode::Mode;
use crate::harness::site::VOLUME;
use crate::harness::tokens::Role;
use crate::harness::user::as_root;
use crate::support::cluster::run;
use crate::support::{spawner, wait_for};

/// Of each writer.
const FILES: u64 = 3;

/// Writers, numbered from 0, each with files of its own, and as many readers of all files.
fn hire(
    stage: &mut Stage<'_>,
    history: &Arc<Recorder>,
    count: usize,
    write: impl Fn(usize, u64, u64) -> Result<(), Lost> + Clone + Send + 'static,
    read: impl Fn(usize, u64) -> Result<u64, Lost> + Clone + Send + 'static,
) {
    for who in 0..count {
        let (mut random, mut version) = (stage.random(), 0);
        let (write, writes) = (write.clone(), Arc::clone(history));
        stage
            .crew
            .hire(&format!("{}-writes-{who}", stage.name), move |process| {
                version += 1;
                let file = who as u64 * FILES + random.random_range(0..FILES);
                attempt(&writes, process, Op::Write { file, version }, |op| {
                    write(who, file, version).map(|()| op)
                });
            });
        let (mut random, read, reads) = (stage.random(), read.clone(), Arc::clone(history));
        stage
            .crew
            .hire(&format!("{}-reads-{who}", stage.name), move |process| {
                let file = random.random_range(0..FILES * count as u64);
                let found = |version| Op::Read { file, version };
                attempt(&reads, process, found(None), |_| {
                    read(who, file).map(Some).map(found)
                });
            });
    }
}

/// Where a mount is now.
fn roots(stage: &Stage<'_>) -> impl Fn(usize) -> PathBuf + Clone + Send + Sync + use<> {
    let roots = stage.site.roots();
    move |slot| roots[slot].read().clone()
}

/// Saves, commits and renames.
fn replace(mode: Mode, root: &Path, kind: &str, file: u64, version: u64) -> io::Result<()> {
    let new = root.join(format!("{kind}-{file}.new"));
    let mut written = File::create(&new)?;
    written.write_all(&content(file, version, &LENGTHS))?;
    mode.commit(written)?;
    fs::rename(&new, root.join(format!("{kind}-{file}")))
}

fn version_in(root: &Path, kind: &str, file: u64) -> Result<u64, Lost> {
    let bytes = content_of(root, &format!("{kind}-{file}"))?;
    Ok(bytes.map_or(0, |bytes| version_of(file, &bytes, &LENGTHS)))
}

pub(super) fn publish(stage: &mut Stage<'_>, history: &Arc<Recorder>) {
    let mode = stage.site.mode;
    let (here, there) = (roots(stage), roots(stage));
    let write = move |who, file, version| {
        replace(mode, &here(who), "publish", file, version).map_err(unknown)
    };
    hire(stage, history, 2, write, move |who, file| {
        version_in(&there(who), "publish", file)
    });
}

/// The version is the time of modification.
pub(super) fn attributes(stage: &mut Stage<'_>, history: &Arc<Recorder>) {
    let root = roots(stage);
    let path = move |who, file| root(who).join(format!("attributes-{file}"));
    for file in 0..2 * FILES {
        let create = || File::create(path(0, file))?.set_modified(UNIX_EPOCH);
        stage.site.user.does(create).expect("nothing is broken yet");
    }
    let open = move |who, file| File::open(path(who, file)).map_err(nothing);
    let to_write = open.clone();
    let write = move |who, file, version| {
        to_write(who, file)?
            .set_modified(UNIX_EPOCH + Duration::from_secs(version))
            .map_err(unknown)
    };
    hire(stage, history, 2, write, move |who, file| {
        Ok(open(who, file)?
            .metadata()
            .map_err(nothing)?
            .mtime()
            .cast_unsigned())
    });
}

/// A version as the mirror has it. Nothing holds a file that is open there: it may be replaced between open and read.
fn at_mirror(
    stage: &Stage<'_>,
    kind: &'static str,
) -> impl Fn(usize, u64) -> Result<u64, Lost> + Clone + Send + use<> {
    let root = stage.site.mirrors[0].mount.join("work");
    move |_, file| match fs::read(root.join(format!("{kind}-{file}"))) {
        Ok(bytes) => Ok(version_of(file, &bytes, &LENGTHS)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => Err(unknown(error)),
        Err(error) => Err(nothing(error)),
    }
}

pub(super) fn prefix(stage: &mut Stage<'_>, history: &Arc<Recorder>) {
    let mode = stage.site.mode;
    let root = roots(stage);
    let write = move |who, file, version| {
        // A history without gaps: the next version waits for this one.
        wait_for("a write at the source", Duration::from_secs(180), || {
            replace(mode, &root(who), "prefix", file, version).ok()
        });
        Ok(())
    };
    hire(stage, history, 1, write, at_mirror(stage, "prefix"));
}

/// A write ends when its token was waited for at the mirror, so that its duration is the mirror's lag.
pub(super) fn tokens(stage: &mut Stage<'_>, history: &Arc<Recorder>) {
    let mode = stage.site.mode;
    let (root, site) = (roots(stage), stage.site);
    let (source, mirror) = (
        site.client_url(),
        site.mirrors[0].cluster.volume_url(VOLUME),
    );
    let (secret, ca) = (
        site.secrets.token_file(Role::Reader, &site.cluster),
        site.secrets.ca(),
    );
    let ask = move |arguments: &[&str]| {
        let mut command = Command::new(HELIOFS);
        command
            .arg("mirror")
            .args(arguments)
            .env("HELIOFS_TOKEN_FILE", &secret)
            .envs(ca.iter().map(|ca| ("HELIOFS_TLS_CA", ca)));
        let ran = as_root(|| run(&mut command));
        (ran.code == 0)
            .then_some(ran.out)
            .ok_or(Lost::Unknown(ran.err))
    };
    let write = move |who, file, version| {
        as_root(spawner::ready);
        replace(mode, &root(who), "tokens", file, version).map_err(unknown)?;
        ask(&[
            "wait",
            &mirror,
            ask(&["token", &source])?.trim(),
            "--timeout",
            "30s",
        ])
        .map(drop)
    };
    hire(stage, history, 1, write, at_mirror(stage, "tokens"));
}

/// A writer and a reader use the gateway; the other two a mount.
pub(super) fn objects(stage: &mut Stage<'_>, history: &Arc<Recorder>) {
    let mode = stage.site.mode;
    let gateway = stage.site.gateway.as_ref().expect("it is needed");
    let (writer, reader) = (gateway.client.clone(), gateway.client.clone());
    let (here, there) = (roots(stage), roots(stage));
    let write = move |who, file, version| match who {
        0 => replace(mode, &here(who), "objects", file, version).map_err(unknown),
        _ => writer
            .put(
                &format!("objects-{file}"),
                &content(file, version, &LENGTHS),
            )
            .map_err(Lost::Unknown),
    };
    hire(stage, history, 2, write, move |who, file| match who {
        0 => version_in(&there(who), "objects", file),
        _ => {
            let found = reader
                .get(&format!("objects-{file}"))
                .map_err(Lost::Nothing)?;
            Ok(found.map_or(0, |bytes| version_of(file, &bytes, &LENGTHS)))
        }
    });
}
