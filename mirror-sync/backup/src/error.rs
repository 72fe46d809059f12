//! Why a backup cannot be written or read.

use blockstore::StoreError;
use chrono::{DateTime, SecondsFormat};
use meta_core::Corruption;

use crate::index::Point;

/// The result of an operation on a backup.
pub type Result<T = (), E = Error> = std::result::Result<T, E>;

/// Problems that a message names.
const PROBLEMS_SHOWN: usize = 3;

/// Why a backup cannot be written or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The bucket failed. The backup itself may be sound.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// There is no backup at this place, or its first checkpoint is not complete.
    #[error("there is no complete backup at `{0}`")]
    Absent(String),
    /// Files are missing or damaged.
    #[error("the backup is damaged: {}. {}", summary(.problems), still(.latest.as_ref()))]
    Damaged {
        /// What is wrong, for people.
        problems: Vec<String>,
        /// The latest moment that can still be restored, up to the one that was asked for.
        latest: Option<Point>,
    },
    /// The backup is sound, but does not contain the moment that was asked for.
    #[error("{0}")]
    NotCovered(String),
    /// A later release wrote it.
    #[error("the backup needs a newer release of heliofs: {0}")]
    Newer(String),
    /// This machine failed, for example because its disk is full.
    #[error("{0}")]
    Local(String),
    /// The bucket has other bytes under a file's name, and does not let them be replaced.
    #[error("a file of the backup exists with other content and cannot be replaced: {0}")]
    Occupied(StoreError),
}

fn summary(problems: &[String]) -> String {
    let shown = problems[..problems.len().min(PROBLEMS_SHOWN)].join("; ");
    match problems.len().saturating_sub(PROBLEMS_SHOWN) {
        0 => shown,
        more => format!("{shown}; and {more} more"),
    }
}

fn still(latest: Option<&Point>) -> String {
    match latest {
        Some(latest) => format!(
            "The latest moment that can still be restored is {}",
            show_time(latest.time)
        ),
        None => "No moment can be restored".to_owned(),
    }
}

/// Nanoseconds since 1970 in UTC. The text is exact, so it names the same moment when it is typed.
pub fn show_time(nanos: i64) -> String {
    DateTime::from_timestamp_nanos(nanos).to_rfc3339_opts(SecondsFormat::AutoSi, true)
}

impl Error {
    /// Damage whose effect is not known yet.
    pub(crate) fn damage(problem: impl ToString) -> Self {
        Self::Damaged {
            problems: vec![problem.to_string()],
            latest: None,
        }
    }

    pub(crate) fn local(error: impl ToString) -> Self {
        Self::Local(error.to_string())
    }
}

impl From<Corruption> for Error {
    fn from(corruption: Corruption) -> Self {
        match corruption {
            Corruption::UpgradeRequired { level, known, .. } => Self::Newer(format!(
                "it uses feature version {level}, and this one supports up to {known}"
            )),
            Corruption::Store(why) => Self::Local(format!("cannot use the database: {why}")),
            contradiction => Self::damage(contradiction),
        }
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::local(error)
    }
}
