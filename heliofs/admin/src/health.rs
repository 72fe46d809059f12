//! The health assessment behind `heliofs status`, the console, the metrics and dry runs.
//!
//! `observe` reads a cluster into the `model`, with the help of a `checker` of buckets. The pure
//! rules in `problems` then judge a `deployment` of one or more clusters. These modules are public
//! only for the console and the command, and they may change in any release.

#[doc(hidden)]
pub mod checker;
#[doc(hidden)]
pub mod deployment;
#[doc(hidden)]
pub mod model;
#[doc(hidden)]
pub mod observe;
#[doc(hidden)]
pub mod problems;
#[doc(hidden)]
pub mod text;

use futures::future::BoxFuture;
use meta_client::{Cluster, MetaUrl};
use serde::Serialize;

use self::deployment::{Deployment, Region};
use self::model::Observation;
use self::observe::Observer;
use crate::cluster::nodes::NodeAnswer;

/// How much attention something needs, in ascending order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// It needs none.
    #[default]
    Ok,
    /// It works, and it may be intended.
    Notice,
    /// The observer cannot tell. That never counts as healthy.
    Unknown,
    /// Redundancy is reduced, or something will fail soon.
    Warning,
    /// Something fails, or data is at risk.
    Critical,
}

impl Level {
    /// Its name in lower case.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Notice => "notice",
            Self::Unknown => "unknown",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// A command to paste, and when to use it.
#[derive(Clone, Debug, Serialize)]
pub struct Command {
    /// What it is for.
    pub purpose: &'static str,
    /// The command, quoted for a shell.
    pub line: String,
}

impl Command {
    /// A `heliofs` command. `arguments` must be quoted already.
    pub fn new(purpose: &'static str, arguments: impl std::fmt::Display) -> Self {
        Self {
            purpose,
            line: format!("heliofs {arguments}"),
        }
    }
}

/// What a problem is about.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub enum Subject {
    #[default]
    Cluster,
    Volume,
    Mirror,
    Client,
}

/// Something that needs an operator's attention.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Problem {
    /// How severe it is.
    pub level: Level,
    /// A stable name for scripts and alerts, such as `bucket` or `fenced`.
    pub kind: &'static str,
    /// The volume that it affects, unless it affects the cluster.
    pub volume: Option<String>,
    /// What is wrong, in one line.
    pub title: String,
    /// The cause and what to do, in sentences.
    pub detail: String,
    /// Commands that fix it or lead to its cause.
    pub commands: Vec<Command>,
    #[doc(hidden)]
    #[serde(skip)]
    pub subject: Subject,
    #[doc(hidden)]
    #[serde(skip)]
    pub region: String,
    /// The age of the data, if its cluster does not respond.
    #[doc(hidden)]
    #[serde(skip)]
    pub staleness: Option<String>,
    /// The region whose outage explains this problem, if that region has one.
    #[doc(hidden)]
    #[serde(skip)]
    pub symptom_of: Option<String>,
}

/// The result of an assessment.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Health {
    /// Whether no problem is more than a notice. All volumes can then be read, and all but mirrors
    /// and drill copies can be written.
    pub healthy: bool,
    /// The problems, the most severe first.
    pub problems: Vec<Problem>,
    /// What the token may not read, or the leader did not tell.
    pub not_checked: Option<&'static str>,
}

impl Health {
    #[doc(hidden)]
    pub fn of<X>(all: &Deployment<X>) -> Self {
        let problems = problems::find(all);
        Self {
            healthy: problems.iter().all(|it| it.level <= Level::Notice),
            problems,
            not_checked: all.not_checked(),
        }
    }

    #[doc(hidden)]
    pub fn of_cluster(cluster: &Cluster, seen: Observation) -> Self {
        let url = url_of(cluster, None);
        let name = deployment::UNNAMED.to_owned();
        let regions = vec![Region {
            index: 0,
            name,
            url,
            seen,
            attached: (),
        }];
        Self::of(&Deployment {
            regions,
            hidden: Vec::new(),
        })
    }
}

/// The problems that the nodes' own `answers` show. Finding them needs no leader.
pub fn node_problems(cluster: &Cluster, answers: &[NodeAnswer]) -> Vec<Problem> {
    Health::of_cluster(cluster, observe::of_nodes(answers, &Observation::default())).problems
}

/// Assesses a cluster whose nodes have just given `answers`, with one of its volumes or all.
pub(crate) fn assess<'a>(
    cluster: &'a Cluster,
    volume: Option<&'a str>,
    answers: &'a [NodeAnswer],
) -> BoxFuture<'a, Health> {
    Box::pin(async move {
        let seen = Observer::once(url_of(cluster, volume), cluster, answers).await;
        Health::of_cluster(cluster, seen)
    })
}

fn url_of(cluster: &Cluster, volume: Option<&str>) -> MetaUrl {
    MetaUrl {
        peers: cluster.peers(),
        volume: volume.map(str::to_owned),
    }
}
