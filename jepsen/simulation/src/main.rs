//! `simulate`: the leader's sessions and several mounts in one thread, with simulated time, network, consensus and bucket.
//!
//! - [`machine`]: time and chance; [`network`], [`cluster`], [`node`], [`records`], [`mount`]: the parts
//! - [`programs`]: what is done; [`faults`]: what breaks; [`invariants`]: what must hold; [`schedule`]: all of it for one seed
//! - [`variant`]: rules that are broken on purpose; [`scenes`]: schedules that are written down

mod cluster;
mod faults;
mod invariants;
mod machine;
mod mount;
mod network;
mod node;
mod programs;
mod records;
mod scenes;
mod schedule;
mod variant;

use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::{Parser, ValueEnum};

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
}

/// Each seed gets a process: tokio numbers the runtimes of one, and derives its choices from that. Returns how many ran, and failed.
fn many(cli: &Cli) -> anyhow::Result<(u64, u64)> {
    let ([next, ran, failed], program) = ([0; 3].map(AtomicU64::new), std::env::current_exe()?);
    let (variant, scene) = (flag("variant", cli.variant), flag("scene", cli.scene));
    let job = || -> anyhow::Result<()> {
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        for seed in numbers
            .take_while(|it| *it < cli.seeds)
            .map(|it| cli.seed + it)
        {
            let output = Command::new(&program)
                .args(["--seed", &seed.to_string()])
                .args(variant.iter().chain(&scene))
                .output()?;
            ran.fetch_add(1, Ordering::Relaxed);
            if !output.status.success() {
                failed.fetch_add(1, Ordering::Relaxed);
                if cli.variant.is_some() {
                    next.store(cli.seeds, Ordering::Relaxed);
                }
                let said = String::from_utf8_lossy(&output.stderr);
                println!(
                    "seed {seed}: {}",
                    said.lines().next().unwrap_or(&output.status.to_string())
                );
            }
        }
        Ok(())
    };
    let jobs = cli
        .jobs
        .map_or_else(std::thread::available_parallelism, Ok)?;
    std::thread::scope(|scope| {
        let jobs: Vec<_> = (0..jobs.get()).map(|_| scope.spawn(job)).collect();
        jobs.into_iter()
            .try_for_each(|job| job.join().expect("jobs don't panic"))
    })?;
    Ok((ran.into_inner(), failed.into_inner()))
}

fn flag(name: &str, value: Option<impl ValueEnum>) -> Option<String> {
    Some(format!(
        "--{name}={}",
        value?.to_possible_value()?.get_name()
    ))
}

fn main() -> anyhow::Result<ExitCode> {
    let cli = Cli::parse();
    if let Some(variant) = cli.variant {
        VARIANT.get_or_init(|| variant);
    }
    let is_valid = match cli.seeds {
        1 => {
            let broken = schedule::run(cli.seed, cli.trace, async move || match cli.scene {
                Some(scene) => scene.play().await,
                None => schedule::play().await,
            })?;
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
