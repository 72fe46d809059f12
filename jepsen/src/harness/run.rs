//! One run: a new site, workloads, things that break, and what the checkers say of it.

use std::fs;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

use heliofs_jepsen::report::{Course, Fault, Lag, page};
use heliofs_jepsen::waits::Waits;
use heliofs_jepsen::{History, Verdict};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};

use super::crew::Crew;
use super::metrics::Scrapers;
use super::mode::Mode;
use super::nemesis::Nemesis;
use super::profile::{Features, Profile};
use super::site::{Broken, Site, said};
use super::workload::{self, End, Stage};

/// Before the first fault and after the last one: everybody gets to work, and whatever waited is done.
const CALM: Duration = Duration::from_secs(3);

/// Between two faults: everybody gets to work again.
const BREATH: Duration = Duration::from_secs(2);

/// What to do; and with the same seed again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) workloads: Vec<String>,
    pub(crate) nemeses: Vec<String>,
    pub(crate) seed: u64,
    pub(crate) seconds: u64,
    pub(crate) pause_ms: u64,
    pub(crate) faults_min: usize,
    pub(crate) nodes: usize,
    #[serde(default)]
    pub(crate) mode: Mode,
    #[serde(default)]
    pub(crate) profile: Profile,
    /// Recorded, so that a replay does not depend on what a later version draws from the seed.
    #[serde(default)]
    pub(crate) features: Features,
}

/// How it went.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    #[serde(flatten)]
    pub(crate) plan: Plan,
    /// Of each workload, and of what was left in the end.
    pub(crate) verdicts: Vec<(String, Verdict)>,
    /// Operations answered, failed, and without an answer.
    pub(crate) ended: [u64; 3],
    pub(crate) faults: usize,
    /// Of those who use registers, when something broke.
    pub(crate) waits: Vec<(String, Waits)>,
}

impl Outcome {
    /// What a whole run has left in its folder.
    pub(crate) fn load(folder: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(folder.join(RESULT)).ok()?).ok()
    }

    /// Of a run that has shown nothing.
    pub(crate) fn void(plan: &Plan, why: String) -> Self {
        Self {
            plan: plan.clone(),
            verdicts: vec![("the run".to_owned(), Verdict::Unknown(why))],
            ended: [0; 3],
            faults: 0,
            waits: Vec::new(),
        }
    }

    pub(crate) fn verdict(&self) -> Verdict {
        let verdicts = self.verdicts.iter().map(|(_, verdict)| verdict.clone());
        verdicts.fold(Verdict::Valid, Verdict::and)
    }
}

/// The file that a whole run leaves last.
const RESULT: &str = "result.json";

/// Runs `plan` and leaves histories, logs, metrics, `report.html` and [`RESULT`] in `directory`. What fails in the harness itself makes a run
/// void, never valid.
///
/// Errors: the directory can't be written.
pub(crate) fn run(plan: &Plan, directory: &Path) -> io::Result<Outcome> {
    let mut played = Played::default();
    match catch_unwind(AssertUnwindSafe(|| play(plan, directory, &mut played))) {
        Ok(ended) => ended?,
        Err(panic) => played.add("the run", verdict_of(&*panic)),
    }
    let Played {
        courses,
        faults,
        waits,
        lag,
    } = played;
    let outcome = Outcome {
        plan: plan.clone(),
        verdicts: courses
            .iter()
            .map(|course| (course.name.clone(), course.verdict.clone()))
            .collect(),
        ended: courses.iter().fold([0; 3], |sum, course| {
            std::array::from_fn(|at| sum[at] + course.ended[at])
        }),
        faults: faults.len(),
        waits,
    };
    let title = format!(
        "{} under {}, {} profile, seed {}",
        plan.workloads.join(", "),
        plan.nemeses.join(", "),
        plan.profile,
        plan.seed
    );
    fs::write(
        directory.join("report.html"),
        page(&title, &courses, &faults, &lag),
    )?;
    fs::write(directory.join(RESULT), serde_json::to_vec_pretty(&outcome)?)?;
    Ok(outcome)
}

/// What a run has found, also one that ends early.
#[derive(Default)]
struct Played {
    courses: Vec<Course>,
    faults: Vec<Fault>,
    waits: Vec<(String, Waits)>,
    lag: Lag,
}

impl Played {
    /// A verdict without a history.
    fn add(&mut self, name: &str, verdict: Verdict) {
        self.courses
            .push(Course::of(name, &History::<()>::default(), verdict));
    }
}

/// Errors: the directory can't be written.
fn play(plan: &Plan, directory: &Path, played: &mut Played) -> io::Result<()> {
    let mut nemeses: Vec<_> = plan
        .nemeses
        .iter()
        .filter_map(|name| Nemesis::find(name))
        .collect();
    let workloads = workload::ALL
        .iter()
        .filter(|it| plan.workloads.iter().any(|name| name == it.name));
    let needs = workloads
        .clone()
        .map(|it| it.needs)
        .chain(nemeses.iter().map(|it| it.needs));
    let mut site = Site::build(plan, directory, &needs.collect::<Vec<_>>());
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let mut crew = Crew::new(
        Duration::from_millis(plan.pause_ms),
        site.user,
        site.gate.clone(),
    );
    let judges = workloads.map(|it| {
        (it.begin)(&mut Stage {
            name: it.name,
            site: &site,
            crew: &mut crew,
            runtime: runtime.handle(),
            directory,
            seed: plan.seed,
        })
    });
    let judges = judges.collect::<io::Result<Vec<_>>>()?;
    site.workers = crew.workers(runtime.handle())?;
    let scrapers = Scrapers::start(site.metrics(), site.began(), &directory.join("metrics"))?;
    std::thread::sleep(CALM);

    let mut random = StdRng::seed_from_u64(plan.seed);
    nemeses.shuffle(&mut random);
    let until = Instant::now() + Duration::from_secs(plan.seconds);
    let struck = catch_unwind(AssertUnwindSafe(|| {
        for (nemesis, struck) in nemeses.iter().cycle().zip(1..) {
            nemesis.strike(&mut site, &mut random);
            let is_enough = struck >= nemeses.len() && site.faults.len() >= plan.faults_min;
            if is_enough && Instant::now() + BREATH >= until {
                break;
            }
            std::thread::sleep(BREATH);
        }
        site.comes_back(Site::heal);
    }));
    played.faults.clone_from(&site.faults);
    struck.unwrap_or_else(|panic| resume_unwind(panic));
    std::thread::sleep(CALM);
    let mut rest = crew.dismiss();
    played.lag = scrapers.end()?;

    let mut end = End {
        is_calm: rest == Verdict::Valid,
        absences: site.absences.clone(),
        faults: site.faults.clone(),
        waits: Vec::new(),
    };
    for judge in judges {
        played.courses.push(judge(&mut end)?);
    }
    played.waits = end.waits;
    if end.is_calm {
        rest = catch_unwind(AssertUnwindSafe(|| site.examine()))
            .unwrap_or_else(|panic| verdict_of(&*panic));
    }
    played.add("what is left", rest);
    Ok(())
}

fn verdict_of(panic: &(dyn std::any::Any + Send)) -> Verdict {
    match panic.downcast_ref::<Broken>() {
        Some(Broken(what)) => Verdict::Invalid(vec![what.clone()]),
        None => Verdict::Unknown(format!("the run is void: {}", said(panic))),
    }
}
