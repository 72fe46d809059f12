//! Counts what a run does, and reports it as progress.

use std::sync::Arc;

use heliofs_proto::printable::Name;
use parking_lot::Mutex;
use serde::Serialize;

use super::Action;
use super::copy::Done;
use super::place::{Place, Trouble};
use super::plan::Step;
use crate::progress::{Progress, Stage, Unit};

/// The most failures that a summary lists.
const NAMED: usize = 1000;

/// What a run did, or what a dry run would do. All counts are objects, except `copied_bytes`.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Summary {
    /// The source's URL.
    pub source: String,
    /// The destination's URL.
    pub destination: String,
    /// Whether this was a dry run.
    pub dry_run: bool,
    /// Listed at the source.
    pub found: u64,
    /// Copied.
    pub copied: u64,
    /// The total size of the copies.
    pub copied_bytes: u64,
    /// Only their attributes were changed, which only a [`super::PreservingJob`] does.
    pub updated: u64,
    /// Not copied, because the rules did not call for it.
    pub skipped: u64,
    /// Compared by content.
    pub checked: u64,
    /// Deleted at either end.
    pub deleted: u64,
    /// Disappeared from the source before they were copied.
    pub lost: u64,
    /// Could not be copied, compared or deleted.
    pub failed: u64,
    /// Special files, and names that the other end cannot represent.
    pub ignored: u64,
    /// The first 1,000 of the objects that failed.
    pub failures: Vec<FailedObject>,
    /// The first 1,000 of the keys that were ignored.
    pub ignored_keys: Vec<String>,
}

/// An object that could not be copied, compared or deleted.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct FailedObject {
    /// Its key, relative to the source.
    pub key: String,
    /// Why it failed.
    pub error: String,
}

/// The summary of a run in progress.
pub(crate) struct Tally {
    summary: Mutex<Summary>,
    progress: Arc<dyn Progress>,
    objects: Box<dyn Stage>,
    bytes: Box<dyn Stage>,
}

impl Tally {
    pub(crate) fn new(
        source: &Place,
        destination: &Place,
        dry_run: bool,
        progress: Arc<dyn Progress>,
    ) -> Self {
        Self {
            summary: Mutex::new(Summary {
                source: source.shown().to_owned(),
                destination: destination.shown().to_owned(),
                dry_run,
                ..Summary::default()
            }),
            objects: progress.stage("sync", 0, Unit::Items),
            bytes: progress.stage("copied", 0, Unit::Bytes),
            progress,
        }
    }

    /// Objects of the source so far.
    pub(crate) fn found(&self) -> u64 {
        self.summary.lock().found
    }

    /// One more.
    pub(crate) fn one_found(&self) {
        self.summary.lock().found += 1;
        self.objects.extend(1);
    }

    /// An object that only the destination has is looked at.
    pub(crate) fn one_more(&self) {
        self.objects.extend(1);
    }

    /// An object of the source was left as it is.
    pub(crate) fn skipped(&self) {
        self.summary.lock().skipped += 1;
        self.objects.advance(1);
    }

    /// Something that is no file. Said at once.
    pub(crate) fn ignored(&self, key: &str, why: &str) {
        let mut summary = self.summary.lock();
        summary.ignored += 1;
        if summary.ignored_keys.len() < NAMED {
            summary.ignored_keys.push(key.to_owned());
        }
        drop(summary);
        self.note(&format!("{key}: ignored: {why}"));
    }

    /// Counts what a dry run would have done, and returns it.
    pub(crate) fn would(&self, step: Step, bytes: u64) -> Option<Action> {
        let mut summary = self.summary.lock();
        match step {
            Step::Skip => None,
            Step::Copy => {
                summary.copied += 1;
                summary.copied_bytes += bytes;
                Some(Action::Copy)
            }
            Step::Check | Step::Compare => {
                summary.checked += 1;
                Some(Action::Compare)
            }
            Step::DeleteDestination => {
                summary.deleted += 1;
                Some(Action::Delete)
            }
        }
    }

    /// Work on an object ended.
    pub(crate) fn ended(&self, key: &str, outcome: Result<Done, Trouble>) {
        self.objects.advance(1);
        match outcome {
            Ok(done) => {
                if let Some(bytes) = done.copied {
                    self.bytes.extend(bytes);
                    self.bytes.advance(bytes);
                }
                if done.lost {
                    self.note(&format!("{key}: gone before it was copied"));
                }
                if done.differs {
                    self.note(&format!("{key}: skipped, although it differs at DST"));
                }
                let mut summary = self.summary.lock();
                summary.copied += u64::from(done.copied.is_some());
                summary.copied_bytes += done.copied.unwrap_or(0);
                summary.checked += u64::from(done.checked);
                summary.deleted += done.deleted;
                summary.lost += u64::from(done.lost);
                if done.checked && done.copied.is_none() {
                    summary.skipped += 1;
                }
            }
            Err(trouble) => self.failed(key, &trouble.to_string()),
        }
    }

    /// Work on an entry of a tree ended after `bytes` were copied. `count` says how it ended.
    pub(crate) fn entry_ended(&self, bytes: u64, count: impl FnOnce(&mut Summary)) {
        self.objects.advance(1);
        if bytes > 0 {
            self.bytes.extend(bytes);
            self.bytes.advance(bytes);
        }
        let mut summary = self.summary.lock();
        summary.copied_bytes += bytes;
        count(&mut summary);
    }

    /// Counts a failure, and reports it at once.
    pub(crate) fn failed(&self, key: &str, why: &str) {
        self.note(&format!("{key}: failed: {why}"));
        let mut summary = self.summary.lock();
        summary.failed += 1;
        if summary.failures.len() < NAMED {
            summary.failures.push(FailedObject {
                key: key.to_owned(),
                error: why.to_owned(),
            });
        }
    }

    pub(super) fn note(&self, line: &str) {
        self.progress.note(&Name(line.as_bytes()).to_string());
    }

    pub(crate) fn summary(&self) -> Summary {
        self.summary.lock().clone()
    }
}
