//! `jepsen`: runs heliofs clusters, breaks them on purpose, and checks what programs saw.

use std::fs;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::builder::TypedValueParser;
use clap::{Args, Parser, Subcommand, ValueEnum};
use heliofs_jepsen::Verdict;

use harness::launch::{self, Builds, Watched, launch};
use harness::matrix::{matrix, tell};
use harness::mode::Mode;
use harness::nemesis::{self, Nemesis};
use harness::profile::{Feature, Profile};
use harness::run::{Outcome, Plan, run};
use harness::site::Needs;
use harness::workload;
use process_tests::support;

mod harness;
#[path = "../../heliofs/tests"]
mod process_tests {
    pub(crate) mod support;
}

/// Found in PATH: [`launch`] puts the program there.
pub const HELIOFS: &str = "heliofs";

/// Inject faults into heliofs clusters and check the results that programs observed.
#[derive(Parser)]
#[command(name = "jepsen")]
struct Cli {
    #[command(subcommand)]
    command: Task,
    /// The directory for histories, logs and reports.
    #[arg(long, global = true, default_value = "chaos-runs")]
    dir: PathBuf,
    /// The heliofs binary to test [default: the one next to this command].
    #[arg(long, global = true, env = "HELIOFS")]
    heliofs: Option<PathBuf>,
    /// A second build, such as an earlier release. The `upgrade` nemesis switches nodes between the
    /// two.
    #[arg(long, global = true, value_name = "PROGRAM")]
    other: Option<PathBuf>,
    /// The build that all mounts run, such as an earlier release [default: the one to test].
    #[arg(long, global = true, value_name = "PROGRAM")]
    mounts: Option<PathBuf>,
    /// Which features of heliofs are enabled [default: basic].
    #[arg(long, global = true)]
    profile: Option<Profile>,
}

#[derive(Subcommand)]
enum Task {
    /// List the workloads, the nemeses and the features of each profile.
    List,
    /// Run one test.
    Run(Choice),
    /// Run every class of nemeses with every seed. An interrupted matrix resumes where it stopped.
    Matrix {
        #[command(flatten)]
        choice: Choice,
        /// The number of seeds, starting at `--seed`.
        #[arg(long, default_value_t = 1)]
        seeds: u64,
        /// The number of concurrent runs. Each uses about one CPU.
        #[arg(long, default_value = "1")]
        jobs: NonZeroUsize,
    },
    /// Repeat an earlier run with the same plan and seed.
    Replay {
        /// A directory that contains a `plan.json`.
        folder: PathBuf,
    },
    /// What `launch` starts in a run's namespaces.
    #[command(hide = true)]
    Play { folder: PathBuf },
}

#[derive(Args)]
struct Choice {
    /// The workloads to run [default: all].
    #[arg(long, value_delimiter = ',', default_values_t = workload::ALL.iter().map(|it| it.name.to_owned()))]
    workload: Vec<String>,
    /// The faults to inject. In one run the nemeses take turns; `combined` has two at once. The
    /// default for the basic profile is every fault except `upgrade` (disk faults only for root).
    /// For other profiles it is the operator actions, `hand-off`, `crash-mount`, `vanish` and
    /// `combined`.
    #[arg(long, value_delimiter = ',')]
    nemesis: Vec<String>,
    /// The seed that determines the faults, their timing and the operations.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How long the workloads run under faults, in seconds.
    #[arg(long, default_value_t = 30)]
    time: u64,
    /// The pause between two operations of a program, in milliseconds.
    #[arg(long, default_value_t = 20)]
    pause: u64,
    /// Continue past `--time` until this many faults have been injected.
    #[arg(long, default_value_t = 0)]
    faults: usize,
    /// The number of metadata nodes.
    #[arg(long, default_value = "3", value_parser = clap::builder::PossibleValuesParser::new(["3", "5"]).try_map(|it| it.parse::<usize>()))]
    nodes: usize,
    /// Mount with `--deferred`, and excuse the changes without fsync that a killed, paused or
    /// partitioned mount loses.
    #[arg(long)]
    deferred: bool,
}

fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

fn by_default(profile: Profile) -> Vec<String> {
    let possible = nemesis::all().filter(|it| match profile {
        Profile::Basic => {
            !it.is_operator()
                && it.needs != Needs::OtherBuild
                && (is_root() || it.needs != Needs::Disks)
        }
        Profile::Production | Profile::Random => {
            it.is_operator() || ["hand-off", "crash-mount", "vanish", "combined"].contains(&it.name)
        }
    });
    possible.map(|it| it.name.to_owned()).collect()
}

impl Choice {
    fn plan(self, profile: Profile) -> Plan {
        Plan {
            workloads: self.workload,
            nemeses: match self.nemesis.is_empty() {
                true => by_default(profile),
                false => self.nemesis,
            },
            seed: self.seed,
            seconds: self.time,
            pause_ms: self.pause,
            faults_min: self.faults,
            nodes: self.nodes,
            mode: if self.deferred {
                Mode::Deferred
            } else {
                Mode::Strict
            },
            profile,
            features: profile.features(self.seed),
        }
    }
}

/// The plan, if this user can run it with these builds.
fn possible(plan: Plan, builds: &Builds) -> anyhow::Result<Plan> {
    for name in &plan.workloads {
        ensure!(
            workload::ALL.iter().any(|known| known.name == name),
            "there is no workload `{name}`: see `jepsen list`"
        );
    }
    for name in &plan.nemeses {
        let found = Nemesis::find(name)
            .with_context(|| format!("there is no nemesis `{name}`: see `jepsen list`"))?;
        ensure!(
            is_root() || found.needs != Needs::Disks,
            "`{name}` mounts disks: run it as root"
        );
        ensure!(
            builds.other.is_some() || found.needs != Needs::OtherBuild,
            "`{name}` needs another build: name it with --other"
        );
        ensure!(
            plan.profile == Profile::Basic || found.needs != Needs::Plaintext,
            "`{name}` must recognize the content of objects: run it with --profile basic"
        );
    }
    ensure!(
        is_root() || plan.profile == Profile::Basic,
        "the {} profile switches between users: run it as root",
        plan.profile
    );
    ensure!(
        plan.faults_min == 0 || plan.nemeses.iter().any(|name| name != "none"),
        "--faults needs a nemesis that breaks something"
    );
    launch::check_machine()?;
    Ok(plan)
}

fn list() {
    println!("workloads");
    for workload::Workload {
        name, class, what, ..
    } in workload::ALL
    {
        println!("  {name:<14} {class:<8} {what}");
    }
    println!("nemeses");
    for nemesis in nemesis::all() {
        println!(
            "  {:<14} {:<8} {}",
            nemesis.name, nemesis.class, nemesis.what
        );
    }
    println!("features");
    for feature in Feature::value_variants()
        .iter()
        .filter_map(Feature::to_possible_value)
    {
        let what = feature.get_help().cloned().unwrap_or_default();
        println!("  {:<23} {what}", feature.get_name());
    }
}

/// 0: valid; 1: a promise was broken; 2: nothing can be said.
fn main() -> ExitCode {
    match verdict(Cli::parse()) {
        Ok(Verdict::Valid) => ExitCode::SUCCESS,
        Ok(Verdict::Invalid(_)) => ExitCode::from(1),
        Ok(Verdict::Unknown(_)) => ExitCode::from(2),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn verdict(cli: Cli) -> anyhow::Result<Verdict> {
    let builds = Builds {
        usual: match cli.heliofs {
            Some(program) => program,
            None => std::env::current_exe()?.with_file_name(HELIOFS),
        },
        other: cli.other,
        mounts: cli.mounts,
    };
    let once = |name: &str, plan: Plan| -> anyhow::Result<Vec<Outcome>> {
        let plan = possible(plan, &builds)?;
        let folder = cli.dir.join(format!("{name}-{}", plan.seed));
        let outcome = launch(&plan, &builds, &folder, Watched::Yes)?;
        print!("{}", tell(&outcome));
        println!("{}", folder.join("report.html").display());
        Ok(vec![outcome])
    };
    let plan_in = |folder: &PathBuf| -> anyhow::Result<Plan> {
        let plan = fs::read(folder.join(launch::PLAN))
            .with_context(|| format!("{} is not the folder of a run", folder.display()))?;
        Ok(serde_json::from_slice(&plan)?)
    };
    let profile = cli.profile.unwrap_or_default();
    let outcomes = match cli.command {
        Task::List => {
            list();
            Vec::new()
        }
        Task::Run(choice) => once("run", choice.plan(profile))?,
        Task::Replay { folder } => {
            let plan = plan_in(&folder)?;
            ensure!(
                cli.profile.is_none_or(|it| it == plan.profile),
                "that run used the {} profile, and so does its replay: omit --profile",
                plan.profile
            );
            once("replay", plan)?
        }
        Task::Matrix {
            choice,
            seeds,
            jobs,
        } => {
            let plan = possible(choice.plan(profile), &builds)?;
            matrix(&plan, seeds, jobs, &builds, &cli.dir)?
        }
        Task::Play { folder } => {
            ensure!(launch::is_inside(), "`play` is not for users: see `run`");
            support::spawner::ready();
            vec![run(&plan_in(&folder)?, &folder)?]
        }
    };
    let verdicts = outcomes.iter().map(Outcome::verdict);
    Ok(verdicts.fold(Verdict::Valid, Verdict::and))
}
