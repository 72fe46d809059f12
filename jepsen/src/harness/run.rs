//! One run: a new site, workloads, things that break, and what the checkers say of it.

use std::fs;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

use heliofs_jepsen::report::{Course, Fault, page};
use heliofs_jepsen::waits::Waits;
use heliofs_jepsen::{History, Verdict};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};

use super::crew::Crew;
use super::nemesis::Nemesis;
use super::site::{Broken, Site, said};
use super::workload::{self, End, Stage};

/// Before the first fault and after the last one: everybody gets to work, and whatever waited is done.
const CALM: Duration = Duration::from_secs(3);

/// What to do; and with the same seed again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) workloads: Vec<String>,
    pub(crate) nemeses: Vec<String>,
    pub(crate) seed: u64,
    pub(crate) seconds: u64,
    #[serde(default)]
    pub(crate) pause_ms: u64,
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
    #[serde(default)]
    pub(crate) waits: Vec<(String, Waits)>,
}

impl Outcome {
    pub(crate) fn verdict(&self) -> Verdict {
        let verdicts = self.verdicts.iter().map(|(_, verdict)| verdict.clone());
        verdicts.fold(Verdict::Valid, Verdict::and)
    }
}

/// The file that a whole run leaves last.
pub(crate) const RESULT: &str = "result.json";

/// Runs `plan` and leaves histories, logs, `report.html` and [`RESULT`] in `directory`. What fails in the harness itself makes a run
/// void, never valid.
///
/// Errors: the directory can't be written.
pub(crate) fn run(plan: &Plan, directory: &Path) -> io::Result<Outcome> {
    fs::create_dir_all(directory)?;
    let played = catch_unwind(AssertUnwindSafe(|| play(plan, directory)));
    let (courses, faults, waits) = match played {
        Ok(played) => played?,
        Err(panic) => {
            let verdict = verdict_of(&*panic);
            let course = Course::of("the run", &History::<()>::default(), verdict);
            (vec![course], Vec::new(), Vec::new())
        }
    };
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
        "{} under {}, seed {}",
        plan.workloads.join(", "),
        plan.nemeses.join(", "),
        plan.seed
    );
    fs::write(
        directory.join("report.html"),
        page(&title, &courses, &faults),
    )?;
    fs::write(directory.join(RESULT), serde_json::to_vec_pretty(&outcome)?)?;
    Ok(outcome)
}

type Played = (Vec<Course>, Vec<Fault>, Vec<(String, Waits)>);

/// Errors: the directory can't be written.
fn play(plan: &Plan, directory: &Path) -> io::Result<Played> {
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
    let mut site = Site::build(plan.seed, directory, &needs.collect::<Vec<_>>());
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let mut crew = Crew::new(Duration::from_millis(plan.pause_ms));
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
    std::thread::sleep(CALM);

    let mut random = StdRng::seed_from_u64(plan.seed);
    nemeses.shuffle(&mut random);
    let until = Instant::now() + Duration::from_secs(plan.seconds);
    for (struck, nemesis) in nemeses.iter().cycle().enumerate() {
        if struck >= nemeses.len() && Instant::now() >= until {
            break;
        }
        nemesis.strike(&mut site, &mut random);
    }
    site.comes_back(Site::heal);
    std::thread::sleep(CALM);
    let mut rest = crew.dismiss();

    let closes = nemeses.iter().all(|nemesis| !nemesis.unstored);
    let mut end = End {
        is_calm: rest == Verdict::Valid,
        closes,
        faults: site.faults(),
        waits: Vec::new(),
    };
    let mut courses = judges
        .into_iter()
        .map(|judge| judge(&mut end))
        .collect::<io::Result<Vec<_>>>()?;
    if end.is_calm {
        rest = catch_unwind(AssertUnwindSafe(|| site.examine(!closes)))
            .unwrap_or_else(|panic| verdict_of(&*panic));
    }
    courses.push(Course::of("what is left", &History::<()>::default(), rest));
    Ok((courses, end.faults, end.waits))
}

fn verdict_of(panic: &(dyn std::any::Any + Send)) -> Verdict {
    match panic.downcast_ref::<Broken>() {
        Some(Broken(what)) => Verdict::Invalid(vec![what.clone()]),
        None => Verdict::Unknown(format!("the run is void: {}", said(panic))),
    }
}
