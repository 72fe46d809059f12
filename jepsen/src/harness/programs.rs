//! `heliofs` as a run finds it: nodes may be of another build, and each has a clock of its own, and failpoints.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use super::launch::Builds;
use super::mode::Mode;
use crate::support::cluster::run;

/// What everybody runs who has nothing else.
const USUAL: &str = "usual";

/// Another build, if there is one.
const OTHER: &str = "other";

/// The build of all mounts, if it is not the usual one.
const MOUNTS: &str = "mounts";

/// Preloaded into nodes.
const LIBRARY: &str = concat!(include_str!("clock.c"), include_str!("failpoint.c"));

/// Beside it lie `clock-ID` and, of nodes that do not run the usual build, `node-ID`.
const CHOOSE: &str = r#"#!/bin/sh
here=${0%/*} program=usual
if [ "$1" = meta ]; then
    [ ! -e "$here/node-$3" ] || program=node-$3
    # Or no node could go back to the other build.
    [ ! -e "$here/other" ] || export HELIOFS_KEEP_CORE_LEVEL=true
    export HELIOFS_CLOCK="$here/clock-$3" HELIOFS_FAILPOINT="$here/failpoint" LD_PRELOAD="$here/nodes.so${LD_PRELOAD:+:$LD_PRELOAD}"
elif [ "$1" = mount ] && [ -e "$here/mounts" ]; then
    program=mounts
fi
exec "$here/$program" "$@"
"#;

/// The folder of a run's programs.
pub(crate) struct Programs(PathBuf);

impl Programs {
    /// Those of this process, whose scratch directory they are in.
    pub(crate) fn here() -> Self {
        Self::below(&std::env::temp_dir())
    }

    fn below(scratch: &Path) -> Self {
        Self(scratch.join("bin"))
    }

    /// Puts them into a new folder, and returns that.
    pub(crate) fn make(scratch: &Path, builds: &Builds) -> anyhow::Result<PathBuf> {
        let Self(folder) = Self::below(scratch);
        fs::create_dir_all(&folder)?;
        let given = [
            (USUAL, Some(&builds.usual)),
            (OTHER, builds.other.as_ref()),
            (MOUNTS, builds.mounts.as_ref()),
        ];
        for (name, program) in given {
            if let Some(program) = program {
                let program = program.canonicalize().with_context(|| {
                    format!("there is no {}: build it first", program.display())
                })?;
                symlink(program, folder.join(name))?;
            }
        }
        let chooses = folder.join(crate::HELIOFS);
        fs::write(&chooses, CHOOSE)?;
        fs::set_permissions(&chooses, fs::Permissions::from_mode(0o755))?;
        let mut compiler = Command::new("cc")
            .args(["-O1", "-shared", "-fPIC", "-x", "c", "-", "-o"])
            .arg(folder.join("nodes.so"))
            .stdin(Stdio::piped())
            .spawn()
            .context("cc is missing: install gcc")?;
        let source = compiler.stdin.take().expect("it is a pipe");
        { source }.write_all(LIBRARY.as_bytes())?;
        ensure!(
            compiler.wait()?.success(),
            "the nodes' library does not compile"
        );
        Ok(folder)
    }

    /// Has a node run the other one of both builds from its next start on; whether that is not the usual one.
    pub(crate) fn swap(&self, node: u64) -> bool {
        let own = self.0.join(format!("node-{node}"));
        if own.exists() {
            fs::remove_file(own).expect("a link can be removed");
            return false;
        }
        symlink(OTHER, own).expect("a folder takes a link");
        true
    }

    /// The flags that give a mount this mode. Releases without `--deferred` defer by default.
    pub(crate) fn mount_flags(&self, mode: Mode) -> &'static str {
        let program = self.0.join(MOUNTS);
        let help = || run(Command::new(&program).args(["mount", "--help"])).out;
        let defers_by_default = program.exists() && !help().contains("--deferred");
        match (mode, defers_by_default) {
            (Mode::Strict, true) => "--close-sync --dir-sync",
            (Mode::Deferred, false) => "--deferred",
            _ => "",
        }
    }

    /// The file that all nodes look at.
    pub(crate) fn failpoint(&self) -> PathBuf {
        self.0.join("failpoint")
    }

    /// Moves a node's time of day away from the machine's.
    pub(crate) fn set_clock(&self, node: u64, seconds: i64) {
        let clock = self.0.join(format!("clock-{node}"));
        // In place: the node looks at these very bytes.
        let mut clock = fs::OpenOptions::new()
            .write(true)
            .open(clock)
            .expect("a node that runs has a clock");
        let offset = seconds * 1_000_000_000;
        clock
            .write_all(&offset.to_ne_bytes())
            .expect("it takes eight bytes");
    }
}
