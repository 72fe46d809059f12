//! `jepsen`: runs heliofs clusters, breaks them on purpose, and checks what programs saw.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, bail, ensure};
use clap::{Args, Parser, Subcommand};
use heliofs_jepsen::Verdict;

use harness::matrix::{matrix, tell};
use harness::nemesis::{self, Nemesis};
use harness::programs::Programs;
use harness::run::{Outcome, Plan, RESULT, run};
use harness::site::Needs;
use harness::workload;

mod harness;
#[path = "../../heliofs/tests/support/mod.rs"]
mod support;

/// Found in PATH: [`enter`] puts the program there.
pub const HELIOFS: &str = "heliofs";

/// Set in a process that has its namespaces.
const INSIDE: &str = "HELIOFS_JEPSEN_INSIDE";

/// Breaks heliofs clusters on purpose and checks what programs saw.
#[derive(Parser)]
#[command(name = "jepsen")]
struct Cli {
    #[command(subcommand)]
    command: Task,
    /// Where histories, logs and reports go.
    #[arg(long, global = true, default_value = "chaos-runs")]
    dir: PathBuf,
    /// The program to test; otherwise the one beside this command.
    #[arg(long, global = true, env = "HELIOFS")]
    heliofs: Option<PathBuf>,
    /// Another build, an earlier release say: nodes change between both under the nemesis `upgrade`.
    #[arg(long, global = true, value_name = "PROGRAM")]
    other: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Task {
    /// Shows workloads and nemeses.
    List,
    /// One run.
    Run(Choice),
    /// Each class of nemeses with each seed; goes on where it stopped.
    Matrix {
        #[command(flatten)]
        choice: Choice,
        /// How many seeds, from `--seed` on.
        #[arg(long, default_value_t = 1)]
        seeds: u64,
    },
    /// The same plan as in an earlier run's folder, with the same seed.
    Replay {
        /// A folder with a `result.json`.
        folder: PathBuf,
    },
}

#[derive(Args)]
struct Choice {
    /// What programs do; all by default.
    #[arg(long, value_delimiter = ',', default_values_t = workload::ALL.iter().map(|it| it.name.to_owned()))]
    workload: Vec<String>,
    /// What breaks; all by default, but `upgrade`, and disks only for root. In one run they take turns.
    #[arg(long, value_delimiter = ',', default_values_t = by_default())]
    nemesis: Vec<String>,
    /// Which faults, when, and what programs do.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Seconds of work under faults.
    #[arg(long, default_value_t = 30)]
    time: u64,
    /// Milliseconds that each program rests between two pieces of work.
    #[arg(long, default_value_t = 20)]
    pause: u64,
}

/// Whether the user is, and not just in a namespace.
fn is_root() -> bool {
    std::env::var_os(INSIDE).map_or_else(|| nix::unistd::geteuid().is_root(), |who| who == "root")
}

fn by_default() -> Vec<String> {
    let possible = nemesis::all()
        .filter(|it| it.needs != Needs::OtherBuild && (is_root() || it.needs != Needs::Disks));
    possible.map(|it| it.name.to_owned()).collect()
}

impl Choice {
    fn plan(self) -> anyhow::Result<Plan> {
        for name in &self.workload {
            ensure!(
                workload::ALL.iter().any(|known| known.name == name),
                "there is no workload `{name}`: see `jepsen list`"
            );
        }
        for name in &self.nemesis {
            let found = Nemesis::find(name)
                .with_context(|| format!("there is no nemesis `{name}`: see `jepsen list`"))?;
            ensure!(
                is_root() || found.needs != Needs::Disks,
                "`{name}` mounts disks: run it as root"
            );
        }
        Ok(Plan {
            workloads: self.workload,
            nemeses: self.nemesis,
            seed: self.seed,
            seconds: self.time,
            pause_ms: self.pause,
        })
    }
}

/// Goes on in namespaces of its own: whatever ends this process, even SIGKILL, takes all mounts, hosts and links with it.
fn enter(cli: &Cli) -> anyhow::Result<()> {
    let here = std::env::current_exe()?;
    let program = cli
        .heliofs
        .clone()
        .unwrap_or_else(|| here.with_file_name(HELIOFS));
    fs::create_dir_all(&cli.dir)?;
    let scratch = cli.dir.canonicalize()?.join("scratch");
    if scratch.exists() {
        fs::remove_dir_all(&scratch).context("removing what a run that was ended left")?;
    }
    let programs = Programs::make(&scratch, &program, cli.other.as_deref())?;
    let path = std::env::var("PATH").unwrap_or_default();
    let script =
        "ip link set lo up && mount -t tmpfs tmpfs /run && mkdir /run/netns && exec \"$0\" \"$@\"";
    let error = Command::new("unshare")
        .args((!is_root()).then_some("--map-root-user"))
        .args([
            "--mount",
            "--net",
            "--propagation",
            "private",
            "bash",
            "-c",
            script,
        ])
        .arg(here)
        .args(std::env::args_os().skip(1))
        .env("PATH", format!("{}:{path}:/usr/sbin", programs.display()))
        .env("TMPDIR", scratch)
        .env(INSIDE, if is_root() { "root" } else { "user" })
        .exec();
    Err(error).context("unshare(1) can't be run")
}

fn list() {
    println!("workloads");
    for workload::Workload {
        name, class, what, ..
    } in workload::ALL
    {
        println!("  {name:<12} {class:<4} {what}");
    }
    println!("nemeses");
    for nemesis in nemesis::all() {
        println!(
            "  {:<12} {:<4} {}",
            nemesis.name, nemesis.class, nemesis.what
        );
    }
}

/// Of a plan that is run once.
fn one(plan: &Plan, directory: &Path) -> anyhow::Result<Vec<Outcome>> {
    let own = directory.join(format!("run-{}", plan.seed));
    let outcome = run(plan, &own)?;
    tell(&outcome);
    println!("{}", own.join("report.html").display());
    Ok(vec![outcome])
}

fn main() -> anyhow::Result<ExitCode> {
    let cli = Cli::parse();
    if matches!(cli.command, Task::List) {
        list();
        return Ok(ExitCode::SUCCESS);
    }
    if std::env::var_os(INSIDE).is_none() {
        enter(&cli)?;
    }
    support::spawner::ready();
    let outcomes = match cli.command {
        Task::List => bail!("listed already"),
        Task::Run(choice) => one(&choice.plan()?, &cli.dir)?,
        Task::Replay { folder } => {
            let result = fs::read(folder.join(RESULT))
                .with_context(|| format!("{} holds no result", folder.display()))?;
            one(&serde_json::from_slice::<Outcome>(&result)?.plan, &cli.dir)?
        }
        Task::Matrix { choice, seeds } => {
            let plan = choice.plan()?;
            let mut classes: BTreeMap<_, Vec<String>> = BTreeMap::new();
            for it in plan.nemeses.iter().filter_map(|name| Nemesis::find(name)) {
                classes
                    .entry((it.class.len(), it.class))
                    .or_default()
                    .push(it.name.to_owned());
            }
            let each = classes.values().flat_map(|nemeses| {
                let plan = &plan;
                (plan.seed..plan.seed + seeds).map(move |seed| Plan {
                    nemeses: nemeses.clone(),
                    seed,
                    ..plan.clone()
                })
            });
            matrix(&each.collect::<Vec<_>>(), &cli.dir)?
        }
    };
    let verdict = outcomes
        .iter()
        .map(Outcome::verdict)
        .fold(Verdict::Valid, Verdict::and);
    Ok(match verdict {
        Verdict::Valid => ExitCode::SUCCESS,
        Verdict::Invalid(_) => ExitCode::from(1),
        Verdict::Unknown(_) => ExitCode::from(2),
    })
}
