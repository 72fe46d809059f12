//! Runs one user of a bucket through all cells, and judges each run.

mod wrong_users;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use heliofs_admin::ErrorKind;

use crate::faults::{Cell, Extent, Fault};
use crate::s3::Objects;
use crate::server::{Run, Server};

/// In paused time. It leaves room for a run of empty pages before every page of every listing.
const TIME_LIMIT: Duration = Duration::from_secs(1800);

/// A rule that a run has broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Violation {
    Hang,
    Panic,
    /// It returned wrong data, or said that a sound object is missing, damaged or somebody else's.
    WrongResult,
    FalseSuccess,
    /// At some moment, a needed object was missing or had wrong content.
    DataLoss,
    NeedlessError,
    UnclearError,
    /// After an error, a second run on a healthy store did not complete the work.
    NotRepeatable,
}

#[derive(Debug)]
pub(crate) enum Failure {
    /// The user reported that it could not do its work.
    Error(String),
    Broke(Violation, String),
}

pub(crate) type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    pub(crate) fn wrong(what: impl ToString) -> Self {
        Self::Broke(Violation::WrongResult, what.to_string())
    }
}

impl From<heliofs_admin::Error> for Failure {
    fn from(error: heliofs_admin::Error) -> Self {
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::AlreadyExists | ErrorKind::Corrupt => {
                Self::wrong(error)
            }
            _ => Self::Error(error.to_string()),
        }
    }
}

impl From<blockstore::StoreError> for Failure {
    fn from(error: blockstore::StoreError) -> Self {
        heliofs_admin::Error::from(error).into()
    }
}

/// Checks something that the user has returned.
pub(crate) fn ensure(is_right: bool, otherwise: &str) -> Outcome {
    if is_right {
        Ok(())
    } else {
        Err(Failure::wrong(otherwise))
    }
}

type Step<'a> = &'a dyn Fn() -> LocalBoxFuture<'a, Outcome>;

/// What is expected of one user.
pub(crate) struct Row {
    /// The objects that it creates (`+PATH`), replaces (`~PATH`) and deletes (`-PATH`).
    pub(crate) changes: &'static [&'static str],
    /// A rule about the order of these changes, which holds after each of them.
    pub(crate) invariant: fn(&Objects) -> bool,
    /// The part of an object that is the same after every successful run, if there is one.
    pub(crate) view: fn(&str, &Bytes) -> Option<Bytes>,
    /// Whether an unordered listing is a reason to fail.
    pub(crate) needs_order: bool,
    /// It is never zero, so that an endless loop of requests reaches the time limit.
    pub(crate) latency: Duration,
}

impl Row {
    pub(crate) fn changing(changes: &'static [&'static str]) -> Self {
        Self {
            changes,
            invariant: |_| true,
            view: |_, content| Some(content.clone()),
            needs_order: false,
            latency: Duration::from_millis(20),
        }
    }

    /// Runs `setup` once, and `user` on a copy of its objects in each cell. Panics with all failures.
    pub(crate) fn check(
        &self,
        setup: impl AsyncFn(&Server) -> Outcome,
        user: impl AsyncFn(&Server) -> Outcome,
    ) {
        let mut report = String::new();
        for ((violation, fault, extent), cells) in self.cross(setup, user) {
            let Cells { skipped, example } = cells;
            report +=
                &format!("\n{violation:?}: {fault:?} {extent:?} at {skipped:?}, first {example}");
        }
        assert!(report.is_empty(), "these cells failed:{report}");
    }

    fn cross(
        &self,
        setup: impl AsyncFn(&Server) -> Outcome,
        user: impl AsyncFn(&Server) -> Outcome,
    ) -> Findings {
        let server = &Server::start();
        let (setup, user) = (
            || setup(server).boxed_local(),
            || user(server).boxed_local(),
        );
        let mut table = Table {
            row: self,
            server,
            user: &user,
            before: Objects::new(),
            after: Objects::new(),
            repeated: Vec::new(),
        };
        table.fill(&setup)
    }

    fn may_fail(&self, cell: Cell) -> bool {
        match cell.fault {
            Fault::EmptyPages | Fault::RequiredSse => false,
            Fault::UnorderedListing => self.needs_order,
            Fault::RequiredKms | Fault::ImmutableObject => true,
            _ => cell.extent == Extent::FromThenOn,
        }
    }

    fn viewed(&self, objects: &Objects) -> Objects {
        let objects = objects.iter();
        objects
            .filter_map(|(path, content)| Some((path.clone(), (self.view)(path, content)?)))
            .collect()
    }
}

type Findings = BTreeMap<(Violation, Fault, Extent), Cells>;

/// Cells that failed in the same way.
struct Cells {
    skipped: Vec<usize>,
    example: String,
}

struct Table<'a> {
    row: &'a Row,
    server: &'a Server,
    user: Step<'a>,
    /// The row's view of the objects before and after a run without a fault.
    before: Objects,
    after: Objects,
    /// What errors have left behind. Many cells leave the same, which is repeated only once.
    repeated: Vec<Objects>,
}

impl Table<'_> {
    fn fill(&mut self, setup: Step<'_>) -> Findings {
        let (outcome, prepared) = self.run(setup, &Objects::new(), None);
        outcome.expect("the setup succeeds");
        let start = prepared.s3.objects;
        let (outcome, healthy) = self.run(self.user, &start, None);
        outcome.expect("the user succeeds without a fault");
        (self.before, self.after) = (
            self.row.viewed(&start),
            self.row.viewed(&healthy.s3.objects),
        );
        let expected = self.row.changes.iter().map(|it| (*it).to_owned());
        assert_eq!(changes(&self.before, &self.after), expected.collect());
        assert!(!healthy.requests.is_empty(), "the user sent no request");

        let mut findings = Findings::new();
        for fault in Fault::ALL {
            let count = healthy
                .requests
                .iter()
                .filter(|it| fault.applies_to(it))
                .count();
            let cells = (0..count).flat_map(|skipped| {
                [Extent::Once, Extent::FromThenOn].map(|extent| Cell {
                    fault,
                    extent,
                    skipped,
                })
            });
            for cell in cells {
                let (outcome, run) = self.run(self.user, &start, Some(cell));
                let Some((violation, detail)) = self.judge(outcome, &run, self.row.may_fail(cell))
                else {
                    continue;
                };
                let request = run.struck.map(|it| format!("{} {}", it.method, it.path()));
                let example = format!("{}: {detail:.300}", request.unwrap_or_default());
                let first = Cells {
                    skipped: Vec::new(),
                    example,
                };
                let found = findings.entry((violation, fault, cell.extent));
                found.or_insert(first).skipped.push(cell.skipped);
            }
        }
        findings
    }

    /// Each run has its own runtime, so none of its tasks reaches into the next one.
    fn run(&self, step: Step<'_>, objects: &Objects, cell: Option<Cell>) -> (Outcome, Run) {
        self.server
            .replace(Run::new(objects.clone(), cell, self.row.latency));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let ended = runtime.block_on(async {
            tokio::time::timeout(TIME_LIMIT, AssertUnwindSafe(step()).catch_unwind()).await
        });
        let outcome = match ended {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(Failure::Broke(Violation::Panic, "see above".to_owned())),
            Err(error) => Err(Failure::Broke(Violation::Hang, error.to_string())),
        };
        (outcome, self.server.replace(Run::default()))
    }

    fn judge(
        &mut self,
        outcome: Outcome,
        run: &Run,
        may_fail: bool,
    ) -> Option<(Violation, String)> {
        if let Some(loss) = run.s3.history.iter().find_map(|it| self.loss(it)) {
            return Some((Violation::DataLoss, loss));
        }
        let left = &run.s3.objects;
        match outcome {
            Ok(()) => {
                let undone = changes(&self.row.viewed(left), &self.after);
                (!undone.is_empty())
                    .then(|| (Violation::FalseSuccess, format!("not done: {undone:?}")))
            }
            Err(Failure::Broke(violation, detail)) => Some((violation, detail)),
            Err(Failure::Error(message)) if !may_fail => Some((Violation::NeedlessError, message)),
            Err(Failure::Error(message)) if !is_clear(&message) => {
                Some((Violation::UnclearError, message))
            }
            Err(Failure::Error(_)) if self.repeated.contains(left) => None,
            Err(Failure::Error(_)) => {
                self.repeated.push(left.clone());
                let (outcome, run) = self.run(self.user, left, None);
                let (violation, detail) = self.judge(outcome, &run, false)?;
                Some((Violation::NotRepeatable, format!("{violation:?}: {detail}")))
            }
        }
    }

    /// A name or a content is needed if it exists both before and after a run without a fault.
    fn loss(&self, objects: &Objects) -> Option<String> {
        let now = self.row.viewed(objects);
        for (path, new) in &self.after {
            if now.get(path) != self.before.get(path) && now.get(path) != Some(new) {
                return Some(format!("{path} is missing or has wrong content"));
            }
        }
        for (path, old) in &self.before {
            let is_in = |objects: &Objects| objects.values().any(|it| it == old);
            if !is_in(&now) && is_in(&self.after) {
                return Some(format!("no object has the content of {path}"));
            }
        }
        (!(self.row.invariant)(objects))
            .then(|| format!("out of order: {:?}", changes(&self.before, &now)))
    }
}

/// A message must not be a raw response or the debug form of a structure.
fn is_clear(message: &str) -> bool {
    !message.is_empty() && !["</", " { "].iter().any(|it| message.contains(it))
}

fn changes(from: &Objects, to: &Objects) -> BTreeSet<String> {
    let deleted = from.keys().filter(|path| !to.contains_key(*path));
    let stored = to.iter().filter_map(|(path, new)| match from.get(path) {
        None => Some(format!("+{path}")),
        Some(old) => (old != new).then(|| format!("~{path}")),
    });
    stored
        .chain(deleted.map(|path| format!("-{path}")))
        .collect()
}
