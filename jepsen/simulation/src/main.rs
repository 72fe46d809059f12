//! `simulate`: the leader's sessions and several mounts in one thread, with simulated time, network, consensus and bucket.
//!
//! - [`machine`]: time and chance; [`network`], [`cluster`], [`mount`]: the parts
//! - [`programs`]: what is done; [`faults`]: what breaks; [`invariants`]: what must hold; [`schedule`]: all of it for one seed

mod cluster;
mod faults;
mod invariants;
mod machine;
mod mount;
mod network;
mod programs;
mod schedule;

use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::Parser;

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
}

/// Each seed gets a process: tokio numbers the runtimes of one, and derives its choices from that. Returns how many failed.
fn many(cli: &Cli) -> anyhow::Result<u64> {
    let (next, program) = (AtomicU64::new(0), std::env::current_exe()?);
    let job = || -> anyhow::Result<u64> {
        let mut failed = 0;
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        for seed in numbers
            .take_while(|it| *it < cli.seeds)
            .map(|it| cli.seed + it)
        {
            let ran = Command::new(&program)
                .args(["--seed", &seed.to_string()])
                .output()?;
            if !ran.status.success() {
                failed += 1;
                let said = String::from_utf8_lossy(&ran.stderr);
                println!(
                    "seed {seed}: {}",
                    said.lines().next().unwrap_or(&ran.status.to_string())
                );
            }
        }
        Ok(failed)
    };
    let jobs = cli
        .jobs
        .map_or_else(std::thread::available_parallelism, Ok)?;
    std::thread::scope(|scope| {
        let jobs: Vec<_> = (0..jobs.get()).map(|_| scope.spawn(job)).collect();
        jobs.into_iter()
            .map(|job| job.join().expect("jobs don't panic"))
            .sum()
    })
}

fn main() -> anyhow::Result<ExitCode> {
    let cli = Cli::parse();
    let is_valid = match cli.seeds {
        1 => {
            let broken = schedule::run(cli.seed, cli.trace)?;
            broken.iter().for_each(|promise| eprintln!("{promise}"));
            broken.is_empty()
        }
        seeds => {
            let (begun, failed) = (Instant::now(), many(&cli)?);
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
