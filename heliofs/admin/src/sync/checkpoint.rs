//! [`Checkpoint`]: the file that says how far a run came.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use heliofs_sdk::internal::While;
use heliofs_sdk::internal::whole_file::write;
use heliofs_sdk::{Error, Result};
use serde::{Deserialize, Serialize};

use super::plan::Rules;

/// What the file holds, as JSON. All but `done` says whose it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) format: u32,
    pub(crate) source: String,
    pub(crate) destination: String,
    /// The working directory, if an end is a relative path. Releases up to 0.4.0 did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) directory: Option<String>,
    pub(crate) rules: Rules,
    /// (include, pattern)
    pub(crate) filters: Vec<(bool, String)>,
    pub(crate) start: Option<String>,
    pub(crate) end: Option<String>,
    /// Everything up to this key is done; `None`: nothing yet.
    pub(crate) done: Option<String>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Checkpoint {
    path: PathBuf,
    state: State,
}

impl Checkpoint {
    /// Takes over what an interrupted run left at `path`, if anything; `state` is what this run is.
    ///
    /// Errors: the file is another run's, or cannot be read.
    pub(crate) fn open(path: &Path, state: State) -> Result<Self> {
        let path = path.to_owned();
        let shown = path.display();
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let checkpoint = Self { path, state };
                // Better now than after an hour.
                checkpoint.write()?;
                return Ok(checkpoint);
            }
            Err(error) => return Err(error).while_(format_args!("read the checkpoint {shown}")),
        };
        let found: State = serde_json::from_slice(&text)
            .while_(format_args!("use {shown} as a checkpoint"))
            .map_err(|failure| {
                failure.hint("`heliofs sync` did not write this file; choose another path")
            })?;
        let same = State {
            done: state.done.clone(),
            directory: found.directory.clone().or(state.directory.clone()),
            ..found.clone()
        } == state;
        if !same {
            return Err(Error::usage(format!(
                "{shown} is the checkpoint of another run: from {} to {}, or with other flags or another working directory",
                found.source, found.destination
            ))
            .hint("repeat the arguments of that run, or remove the file to start over"));
        }
        Ok(Self { path, state: found })
    }

    /// Everything up to this key is done.
    pub(crate) fn done(&self) -> Option<&str> {
        self.state.done.as_deref()
    }

    /// Everything up to `done` is done.
    ///
    /// Errors: the file cannot be written.
    pub(crate) fn save(&mut self, done: Option<&str>) -> Result<()> {
        if self.state.done.as_deref() == done {
            return Ok(());
        }
        self.state.done = done.map(str::to_owned);
        self.write()
    }

    fn write(&self) -> Result<()> {
        let text = serde_json::to_vec(&self.state).while_("encode the checkpoint")?;
        write(&self.path, &text, 0o666)
    }

    /// Nothing is left to do.
    pub(crate) fn remove(self) -> Result<()> {
        fs::remove_file(&self.path).while_(format_args!(
            "remove the checkpoint {}",
            self.path.display()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_goes_on_and_another_does_not() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("checkpoint");
        let state = State {
            format: 1,
            directory: None,
            source: "/a".to_owned(),
            destination: "s3://b".to_owned(),
            rules: Rules::default(),
            filters: vec![(false, "*.tmp".to_owned())],
            start: None,
            end: None,
            done: None,
        };
        let mut first = Checkpoint::open(&path, state.clone()).unwrap();
        assert_eq!(first.done(), None);
        first.save(Some("k")).unwrap();
        drop(first);
        let again = Checkpoint::open(&path, state.clone()).unwrap();
        assert_eq!(again.done(), Some("k"));
        let other = State {
            destination: "s3://c".to_owned(),
            ..state.clone()
        };
        assert!(Checkpoint::open(&path, other).is_err());
        again.remove().unwrap();
        assert_eq!(Checkpoint::open(&path, state.clone()).unwrap().done(), None);
        fs::write(&path, "{").unwrap();
        assert!(Checkpoint::open(&path, state).is_err());
    }
}
