//! [`Program`]: runs commands of the `heliofs` program.

use std::io::{Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Stdio;

use heliofs_sdk::{Error, ErrorKind};
use tokio::process::Command;
use tonic::Status;

use crate::status::{Outcome, internal, status};

/// Tells a program file from the one that replaces it.
pub(super) type Version = (u64, i64, i64);

pub(super) struct Program {
    pub(super) path: PathBuf,
    pub(super) version: Version,
}

impl Program {
    /// Fails unless the file runs here. A newer one may need libraries that this container lacks.
    pub(super) async fn at(path: PathBuf) -> Outcome<Self> {
        let found = path
            .metadata()
            .map_err(internal(format!("find {}", path.display())))?;
        let version = (found.ino(), found.mtime(), found.mtime_nsec());
        let program = Self { path, version };
        run(&mut program.command("version")).await?;
        Ok(program)
    }

    pub(super) fn command(&self, name: &str) -> Command {
        let mut command = Command::new(&self.path);
        command.args([name, "--json"]).stdin(Stdio::null());
        command
    }
}

/// Runs a command to its end, and turns what it reports into the error.
pub(super) async fn run(command: &mut Command) -> Outcome {
    // A file instead of a pipe, because the processes of a mount inherit it and outlive the command.
    let mut output = tempfile::tempfile().map_err(internal("create a temporary file"))?;
    let share = || {
        output
            .try_clone()
            .map_err(internal("share a temporary file"))
    };
    let exit = command.stdout(share()?).stderr(share()?).status().await;
    let exit = exit.map_err(internal("run heliofs"))?;
    if exit.success() {
        return Ok(());
    }
    let mut text = String::new();
    let read = output
        .rewind()
        .and_then(|()| output.read_to_string(&mut text));
    read.map_err(internal("read the output of heliofs"))?;
    let parse = |line| Error::from_json(&serde_json::from_str(line).ok()?);
    Err(match text.lines().rev().find_map(parse) {
        Some(error) if error.kind() == ErrorKind::Usage => status(error),
        // Only the message and the hint survive JSON, and most causes need an operator.
        Some(error) => Status::failed_precondition(status(error).message()),
        None => Status::internal(format!("heliofs failed ({exit}): {:.1000}", text.trim())),
    })
}
