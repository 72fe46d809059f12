//! `simulate`: the leader's sessions and several mounts in one thread, with simulated time, network, consensus and bucket.
//!
//! - [`machine`]: time and chance; [`network`], [`cluster`], [`node`], [`records`], [`mount`], [`options`], [`keeper`], [`disk`], [`logs`]: the parts
//! - [`programs`]: what is done; [`faults`]: what breaks; [`invariants`]: what must hold; [`schedule`]: all of it for one seed
//! - [`variant`]: rules that are broken on purpose; [`scenes`]: schedules that are written down

mod cluster;
mod disk;
mod faults;
mod invariants;
mod keeper;
mod logs;
mod machine;
mod mount;
mod network;
mod node;
mod options;
mod programs;
mod records;
mod scenes;
mod schedule;
mod variant;

use std::collections::HashMap;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Instant;

use clap::Parser;
use nix::sys::wait::{WaitStatus, wait, waitpid};

use crate::scenes::Scene;
use crate::variant::{VARIANT, Variant};

/// Runs schedules of programs and faults, and checks what heliofs promises.
#[derive(Parser)]
struct Cli {
    /// The schedule, or the first of several.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many; names those that fail.
    #[arg(long, default_value_t = 1, conflicts_with = "trace")]
    seeds: u64,
    /// How many run at once [default: one for each processor].
    #[arg(long)]
    jobs: Option<std::num::NonZeroUsize>,
    /// Prints every operation, command and fault, and the logs of mounts and leaders.
    #[arg(long)]
    trace: bool,
    /// Breaks a rule on purpose, and stops at the first seed that shows it.
    #[arg(long)]
    variant: Option<Variant>,
    /// Plays this instead of programs and faults that the seed chooses.
    #[arg(long)]
    scene: Option<Scene>,
    /// Plays `--scene worker-crash` only with the crash at this transition.
    #[arg(long, requires = "scene")]
    crash_at: Option<u64>,
    /// Gives the volume a trash, and a quota that no schedule reaches.
    #[arg(long, conflicts_with = "scene")]
    production: bool,
    /// Encrypts the volume. Other threads then encode segments, so a seed may not repeat exactly.
    #[arg(long)]
    encrypt: bool,
    /// Lets the leader track the caches of only this many inodes, so that mounts must revalidate.
    #[arg(long)]
    tracked_inodes: Option<std::num::NonZeroUsize>,
}

/// The exit status of a schedule that has ended before its crash.
const NO_CRASH: i32 = 3;

/// Plays one seed; returns the promises that were broken.
fn one(cli: &Cli, seed: u64) -> anyhow::Result<Vec<String>> {
    match (cli.scene, cli.crash_at) {
        (Some(Scene::WorkerCrash), None) => at_every_transition(cli, seed),
        (_, crash_at) => play(cli, seed, crash_at),
    }
}

/// A seed always gives the same schedule up to the crash, so this leaves out no transition.
fn at_every_transition(cli: &Cli, seed: u64) -> anyhow::Result<Vec<String>> {
    let mut at = 0;
    loop {
        let child = machine::in_child(|| {
            let broken = play(cli, seed, Some(at)).unwrap_or_else(|error| vec![error.to_string()]);
            if broken.is_empty() && !keeper::has_crashed() {
                std::process::exit(NO_CRASH);
            }
            broken.iter().for_each(|promise| eprintln!("{promise}"));
            broken.is_empty()
        })?;
        match waitpid(child, None)? {
            WaitStatus::Exited(_, 0) => at += 1,
            WaitStatus::Exited(_, NO_CRASH) => {
                eprintln!("seed {seed} has crashed at {at} transitions");
                return Ok(Vec::new());
            }
            _ => return Ok(vec![format!("the schedule fails with --crash-at {at}")]),
        }
    }
}

fn play(cli: &Cli, seed: u64, crash_at: Option<u64>) -> anyhow::Result<Vec<String>> {
    if let Some(at) = crash_at {
        keeper::CRASH_AT.get_or_init(|| at);
    }
    options::SEED.get_or_init(|| seed);
    let scene = cli.scene;
    schedule::run(seed, cli.trace, async move || match scene {
        Some(scene) => scene.play().await,
        None => schedule::play().await,
    })
}

/// Each seed gets a process: tokio numbers the runtimes of one, and derives its choices from that. Returns how many ran, and failed.
fn many(cli: &Cli) -> anyhow::Result<(u64, u64)> {
    let jobs = cli
        .jobs
        .map_or_else(std::thread::available_parallelism, Ok)?;
    let (mut running, mut ran, mut failed) = (HashMap::new(), 0, 0);
    loop {
        let goes_on = ran < cli.seeds && (cli.variant.is_none() || failed == 0);
        if goes_on && running.len() < jobs.get() {
            let seed = cli.seed + ran;
            let child = machine::in_child(|| {
                let broken = one(cli, seed).unwrap_or_else(|error| vec![error.to_string()]);
                broken
                    .first()
                    .inspect(|promise| println!("seed {seed}: {promise}"))
                    .is_none()
            })?;
            running.insert(child, seed);
            ran += 1;
            continue;
        }
        if running.is_empty() {
            return Ok((ran, failed));
        }
        let status = wait()?;
        let seed = status.pid().and_then(|child| running.remove(&child));
        if let (WaitStatus::Signaled(_, signal, _), Some(seed)) = (status, seed) {
            println!("seed {seed}: ended by {signal}");
        }
        failed += u64::from(!matches!(status, WaitStatus::Exited(_, 0)));
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let cli = Cli::parse();
    if let Some(variant) = cli.variant {
        VARIANT.get_or_init(|| variant);
    }
    records::IS_PRODUCTION.store(cli.production, Ordering::Relaxed);
    if let Some(max) = cli.tracked_inodes {
        cluster::TRACKED_INODES.get_or_init(|| max);
    }
    if cli.encrypt {
        records::encrypt()?;
    }
    let is_valid = match cli.seeds {
        1 => {
            let broken = one(&cli, cli.seed)?;
            broken.iter().for_each(|promise| eprintln!("{promise}"));
            broken.is_empty()
        }
        _ => {
            let (begun, (seeds, failed)) = (Instant::now(), many(&cli)?);
            println!(
                "{seeds} seeds from {} on in {:.0?}: {failed} failed",
                cli.seed,
                begun.elapsed()
            );
            failed == 0
        }
    };
    Ok(ExitCode::from(u8::from(!is_valid)))
}
