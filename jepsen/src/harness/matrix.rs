//! Many runs: each class of nemeses with each seed, all workloads at once. What has a result already is not run again.

use std::fs;
use std::io;
use std::path::Path;

use heliofs_jepsen::Verdict;

use super::run::{Outcome, Plan, RESULT, run};

/// The result of an earlier run with the same plan.
fn earlier(plan: &Plan, directory: &Path) -> Option<Outcome> {
    let outcome: Outcome = serde_json::from_slice(&fs::read(directory.join(RESULT)).ok()?).ok()?;
    // A void run has shown nothing.
    (outcome.plan == *plan && !matches!(outcome.verdict(), Verdict::Unknown(_))).then_some(outcome)
}

/// Runs what is missing, and prints a line for each.
///
/// Errors: the directory can't be written.
pub(crate) fn matrix(plans: &[Plan], directory: &Path) -> io::Result<Vec<Outcome>> {
    let mut outcomes = Vec::new();
    for plan in plans {
        let own = directory.join(format!("{}-{}", plan.nemeses.join("+"), plan.seed));
        let outcome = match earlier(plan, &own) {
            Some(outcome) => outcome,
            None => {
                println!("==> {}", own.display());
                run(plan, &own)?
            }
        };
        tell(&outcome);
        outcomes.push(outcome);
    }
    Ok(outcomes)
}

/// A run in a few lines.
pub(crate) fn tell(outcome: &Outcome) {
    let [answered, failed, unknown] = outcome.ended;
    println!(
        "{} seed {}: {} faults; {answered} answers, {failed} failures, {unknown} without an answer",
        outcome.plan.nemeses.join("+"),
        outcome.plan.seed,
        outcome.faults
    );
    for (what, waits) in &outcome.waits {
        println!(
            "    {what} waited for {} ms at most in half of the faults, {} in 99 of 100, {} in all",
            waits.median_ms, waits.p99_ms, waits.longest_ms
        );
    }
    for (name, verdict) in &outcome.verdicts {
        match verdict {
            Verdict::Valid => println!("    {name:<13} valid"),
            Verdict::Unknown(why) => println!("    {name:<13} unknown: {why}"),
            Verdict::Invalid(cases) => {
                println!("    {name:<13} INVALID");
                cases.iter().for_each(|case| println!("        {case}"));
            }
        }
    }
}
