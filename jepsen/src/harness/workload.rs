//! What programs do during a run, and which checker judges it.

mod checkpoints;
mod client;
mod directories;
mod files;
mod locks;
mod twins;
mod values;
mod versions;
mod watched;

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use heliofs_jepsen::absences::Absences;
use heliofs_jepsen::call::Malformed;
use heliofs_jepsen::registers::Register;
use heliofs_jepsen::report::{Course, Fault};
use heliofs_jepsen::waits::{Waits, waits};
use heliofs_jepsen::{
    Kind, Recorder, Verdict, counter, edn, names, prefix, publish, registers, stream,
};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::Serialize;
use tokio::runtime::Handle;

use self::twins::Twins;
use super::crew::Crew;
use super::nemesis::REFUSES;
use super::profile::Feature;
use super::site::{Needs, Site};

/// From the bucket's last refusal to the program that is told of it.
const REFUSAL_ARRIVES_MS: u64 = 1_000;

/// One kind of programs.
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    /// A row of the matrix.
    pub(crate) class: &'static str,
    pub(crate) what: &'static str,
    pub(crate) needs: Needs,
    pub(crate) begin: fn(&mut Stage<'_>) -> io::Result<Judge>,
}

/// What a workload begins with.
pub(crate) struct Stage<'a> {
    pub(crate) name: &'static str,
    pub(crate) site: &'a Site,
    pub(crate) crew: &'a mut Crew,
    pub(crate) runtime: &'a Handle,
    pub(crate) directory: &'a Path,
    pub(crate) seed: u64,
}

/// How a run has ended.
pub(crate) struct End {
    /// No program is stuck, so that more can be read.
    pub(crate) is_calm: bool,
    /// Apart from these, a close confirms as much as an fsync.
    pub(crate) absences: Absences,
    pub(crate) faults: Vec<Fault>,
    /// Judges add what they have measured.
    pub(crate) waits: Vec<(String, Waits)>,
}

/// Takes a workload's last look, and checks its history.
pub(crate) type Judge = Box<dyn FnOnce(&mut End) -> io::Result<Course>>;

impl End {
    fn last(&self, look: impl FnOnce() -> Verdict) -> Verdict {
        self.is_calm.then(look).unwrap_or(Verdict::Valid)
    }
}

impl Stage<'_> {
    /// Another one at each call.
    fn random(&mut self) -> StdRng {
        self.seed = self.seed.wrapping_add(1 << 32);
        StdRng::seed_from_u64(self.seed)
    }

    /// Has `hire` start programs with a new history; `check` gets what that returns.
    fn record<O: Clone + Serialize + 'static, T: 'static>(
        &mut self,
        hire: impl FnOnce(&mut Self, &Arc<Recorder<O>>) -> T,
        check: impl FnOnce(&Recorder<O>, T, &mut End) -> Result<Verdict, Malformed> + 'static,
    ) -> io::Result<Judge> {
        let (name, path) = (self.name, self.directory.join(self.name));
        let recorder = Arc::new(Recorder::since(
            self.site.began(),
            &path.with_extension("jsonl"),
        )?);
        let hired = hire(self, &recorder);
        Ok(Box::new(move |end| {
            let verdict = check(&recorder, hired, end)
                .unwrap_or_else(|malformed| Verdict::Unknown(malformed.to_string()));
            let history = recorder.history();
            fs::write(path.with_extension("edn"), edn::write(&history)?)?;
            let answered = history.events.iter().filter(|it| it.kind == Kind::Ok);
            let answered: HashSet<_> = answered.map(|it| &it.process).collect();
            let idle = history
                .events
                .iter()
                .find(|it| !answered.contains(&it.process));
            let covered = match idle {
                Some(idle) => Verdict::Unknown(format!("{} was never answered", idle.process)),
                None if answered.is_empty() => Verdict::Unknown("nothing was done".to_owned()),
                None => Verdict::Valid,
            };
            Ok(Course::of(name, &history, verdict.and(covered)))
        }))
    }

    fn twins(&mut self, changes: twins::Changes) -> io::Result<Judge> {
        self.record(
            |stage, history| Twins::hire(stage, history, changes),
            |history, twins, end| {
                Ok(end
                    .last(|| twins.last_reads())
                    .and(publish::check(&history.history())?))
            },
        )
    }
}

fn no_old_version<T>(history: &Recorder, _: T, _: &mut End) -> Result<Verdict, Malformed> {
    publish::check(&history.history())
}

fn use_registers(stage: &mut Stage<'_>) -> io::Result<Judge> {
    stage.record(
        |it, history| values::registers(it.site, it.runtime, it.seed, history, it.crew),
        |history, (), end| {
            let history = history.history();
            for (what, looks) in [("reads", true), ("changes", false)] {
                let found = waits(&history, &end.faults, |op| {
                    matches!(op, Register::Read { .. }) == looks
                })?;
                end.waits
                    .extend(found.map(|found| (what.to_owned(), found)));
            }
            registers::check(&history)
        },
    )
}

fn use_names(stage: &mut Stage<'_>) -> io::Result<Judge> {
    let check = match stage.site.features.has(Feature::Trash) {
        true => names::check_with_trash,
        false => names::check,
    };
    stage.record(
        |it, history| directories::names(it.site, it.runtime, it.seed, history, it.crew),
        move |history, (), _| check(&history.history()),
    )
}

fn grow(stage: &mut Stage<'_>) -> io::Result<Judge> {
    let roots = stage.site.roots();
    stage.record(
        |it, history| files::stream(&it.site.roots(), it.seed, history, it.crew),
        move |history, (), end| {
            Ok(end
                .last(|| files::last_reads(&roots, history))
                .and(stream::check_except(&history.history(), &end.absences)?))
        },
    )
}

fn count(stage: &mut Stage<'_>) -> io::Result<Judge> {
    let roots = stage.site.roots();
    stage.record(
        |it, history| locks::counter(&it.site.roots(), it.site.mode, history, it.crew),
        move |history, (), end| {
            Ok(end
                .last(|| locks::last_count(&roots, history))
                .and(counter::check(&history.history())?))
        },
    )
}

fn unlink(stage: &mut Stage<'_>) -> io::Result<Judge> {
    stage.record(
        |it, history| files::unlinked(&it.site.roots(), it.site.mode, history, it.crew),
        |history, (), _| stream::check(&history.history(), true),
    )
}

fn follow(stage: &mut Stage<'_>) -> io::Result<Judge> {
    stage.record(versions::prefix, |history, (), end| {
        let mut history = history.history();
        // A mirror's reader is promised an answer whatever breaks, unless the bucket refuses it.
        for event in history.events.iter_mut().filter(|it| it.kind == Kind::Fail) {
            let refusals = end.faults.iter().filter(|it| it.what.starts_with(REFUSES));
            let mut times = refusals.map(|it| it.from_ms..it.to_ms + REFUSAL_ARRIVES_MS);
            if times.any(|time| time.contains(&event.at_ms)) {
                event.kind = Kind::Info;
            }
        }
        let violation = prefix::check(&history).err();
        Ok(Verdict::of(
            violation.iter().map(ToString::to_string).collect(),
        ))
    })
}

pub(crate) const ALL: &[Workload] = &[
    Workload {
        name: "registers",
        class: "W1",
        what: "values by the cluster's protocol: linearizable, each change once",
        needs: Needs::Nothing,
        begin: use_registers,
    },
    Workload {
        name: "names",
        class: "W2",
        what: "creates, links, renames, removes and lists names: likewise",
        needs: Needs::Nothing,
        begin: use_names,
    },
    Workload {
        name: "stream",
        class: "W3",
        what: "appends, syncs and closes: nothing confirmed is lost, no byte is another",
        needs: Needs::Nothing,
        begin: grow,
    },
    Workload {
        name: "publish",
        class: "W4",
        what: "saves and renames: readers find one version, and no old one",
        needs: Needs::Nothing,
        begin: |stage| stage.record(versions::publish, no_old_version),
    },
    Workload {
        name: "checkpoints",
        class: "W4",
        what: "closes without fsync, then links or renames a file or its directory: nothing is half written",
        needs: Needs::Nothing,
        begin: checkpoints::begin,
    },
    Workload {
        name: "attributes",
        class: "W4",
        what: "sets times: whoever opens the file finds no older one",
        needs: Needs::Nothing,
        begin: |stage| stage.record(versions::attributes, no_old_version),
    },
    Workload {
        name: "watched",
        class: "W4",
        what: "overwrites a file that another mount keeps open: its descriptor shows the change",
        needs: Needs::Nothing,
        begin: |stage| stage.record(watched::hire, no_old_version),
    },
    Workload {
        name: "rewrite",
        class: "W5",
        what: "overwrites and copies ranges beside compaction: equal to a local twin",
        needs: Needs::Nothing,
        begin: |stage| stage.twins(twins::rewrite),
    },
    Workload {
        name: "prefix",
        class: "W6",
        what: "readers at a mirror see a prefix of the history; it is promoted in the end",
        needs: Needs::Mirror,
        begin: follow,
    },
    Workload {
        name: "tokens",
        class: "W6",
        what: "what was written before a token is at the mirror after `mirror wait`",
        needs: Needs::Mirror,
        begin: |stage| stage.record(versions::tokens, no_old_version),
    },
    Workload {
        name: "counter",
        class: "W7",
        what: "counts, and appends by turns, under flock(2): each addition counts once",
        needs: Needs::Nothing,
        begin: count,
    },
    Workload {
        name: "objects",
        class: "W8",
        what: "a gateway and a mount replace and read the same files",
        needs: Needs::Gateway,
        begin: |stage| stage.record(versions::objects, no_old_version),
    },
    Workload {
        name: "unlinked",
        class: "W9",
        what: "open files outlive the names that another mount removes",
        needs: Needs::Nothing,
        begin: unlink,
    },
    Workload {
        name: "sequences",
        class: "W10",
        what: "each sequence of three changes, committed: equal to a local twin",
        needs: Needs::Nothing,
        begin: |stage| stage.twins(twins::sequence),
    },
];
