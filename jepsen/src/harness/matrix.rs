//! Many runs: each class of nemeses with each seed, all workloads at once. What has a result already is not run again.

use std::fmt::Write;
use std::num::NonZeroUsize;
use std::path::Path;

use heliofs_jepsen::Verdict;
use parking_lot::Mutex;

use super::launch::{Builds, Watched, launch};
use super::nemesis;
use super::profile::Profile;
use super::run::{Outcome, Plan};

/// The nemeses of `plan` by class, in the order of `jepsen list`.
fn classes(plan: &Plan) -> Vec<(&'static str, Vec<String>)> {
    let mut classes: Vec<(_, Vec<_>)> = Vec::new();
    for it in nemesis::all().filter(|it| plan.nemeses.iter().any(|name| name == it.name)) {
        match classes.iter_mut().find(|(class, _)| *class == it.class) {
            Some((_, names)) => names.push(it.name.to_owned()),
            None => classes.push((it.class, vec![it.name.to_owned()])),
        }
    }
    classes
}

/// Runs what is missing, `jobs` at a time; prints each outcome, then a table.
///
/// Errors: the directory can't be written.
pub(crate) fn matrix(
    whole: &Plan,
    seeds: u64,
    jobs: NonZeroUsize,
    builds: &Builds,
    directory: &Path,
) -> anyhow::Result<Vec<Outcome>> {
    let classes = classes(whole);
    // A matrix that is cut short has seen every class.
    let plans = (whole.seed..whole.seed + seeds).flat_map(|seed| {
        classes.iter().map(move |(class, nemeses)| {
            let plan = Plan {
                nemeses: nemeses.clone(),
                seed,
                features: whole.profile.features(seed),
                ..whole.clone()
            };
            (plan, directory.join(format!("{class}-{seed}")))
        })
    });
    let (plans, outcomes) = (Mutex::new(plans), Mutex::new(Vec::new()));
    let job = || -> anyhow::Result<()> {
        for (plan, folder) in std::iter::from_fn(|| plans.lock().next()) {
            // A void run has shown nothing.
            let earlier = Outcome::load(&folder)
                .filter(|it| it.plan == plan && !matches!(it.verdict(), Verdict::Unknown(_)));
            let outcome = match earlier {
                Some(outcome) => outcome,
                None => launch(&plan, builds, &folder, Watched::No)?,
            };
            print!("==> {}\n{}", folder.display(), tell(&outcome));
            outcomes.lock().push(outcome);
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let jobs: Vec<_> = (0..jobs.get()).map(|_| scope.spawn(job)).collect();
        jobs.into_iter()
            .try_for_each(|job| job.join().expect("jobs don't panic"))
    })?;
    let outcomes = outcomes.into_inner();
    println!("\nclass     runs  valid  faults    answers");
    for (class, nemeses) in &classes {
        let runs = outcomes.iter().filter(|it| it.plan.nemeses == *nemeses);
        let sum = |of: fn(&Outcome) -> u64| runs.clone().map(of).sum::<u64>();
        println!(
            "{class:<8} {:>5} {:>6} {:>7} {:>10}",
            sum(|_| 1),
            sum(|it| u64::from(it.verdict() == Verdict::Valid)),
            sum(|it| it.faults as u64),
            sum(|it| it.ended[0])
        );
    }
    Ok(outcomes)
}

/// A run in a few lines.
pub(crate) fn tell(outcome: &Outcome) -> String {
    let [answered, failed, unknown] = outcome.ended;
    let mut told = String::new();
    let mut line = |line: String| writeln!(told, "{line}").expect("a string takes everything");
    line(format!(
        "{} seed {}: {} faults; {answered} answers, {failed} failures, {unknown} without an answer",
        outcome.plan.nemeses.join(","),
        outcome.plan.seed,
        outcome.faults
    ));
    let Plan {
        profile, features, ..
    } = &outcome.plan;
    if *profile != Profile::Basic {
        line(format!("    {profile} profile: {features}"));
    }
    if outcome.plan.mode.defers() {
        line("    mounts with --deferred".to_owned());
    }
    for (what, waits) in &outcome.waits {
        line(format!(
            "    {what} waited for {} ms at most in half of the faults, {} in 99 of 100, {} in all",
            waits.median_ms, waits.p99_ms, waits.longest_ms
        ));
    }
    let mut valid = Vec::new();
    for (name, verdict) in &outcome.verdicts {
        match verdict {
            Verdict::Valid => valid.push(name.as_str()),
            Verdict::Unknown(why) => line(format!("    unknown: {name}: {why}")),
            Verdict::Invalid(cases) => {
                line(format!("    INVALID: {name}"));
                for case in cases {
                    line(format!("        {case}"));
                }
            }
        }
    }
    if !valid.is_empty() {
        line(format!("    valid: {}", valid.join(", ")));
    }
    told
}
