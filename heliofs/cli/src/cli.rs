//! Defines the command line and dispatches to the commands.

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use futures::FutureExt;

use crate::service::executor::{runtime, service_threads};
use crate::service::log::{self, Role};
use crate::show::failure::{Outcome, While};
use crate::{commands, help};

/// A POSIX file system on object storage, with metadata in a Raft cluster.
#[derive(Parser)]
#[command(name = "heliofs", version = commands::version::LONG.as_str(), propagate_version = true)]
#[command(after_help = help::HELIOFS)]
pub(crate) struct Cli {
    /// Print JSON instead of text.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Log in more detail. Repeat it for even more. RUST_LOG overrides it.
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub(crate) verbose: u8,
    /// File with CA certificates (PEM) to trust for buckets, in addition to the system's and those
    /// in AWS_CA_BUNDLE.
    #[arg(long, global = true, value_name = "FILE", env = "HELIOFS_BUCKET_CA")]
    pub(crate) bucket_ca: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The commands.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run a metadata node, a local bucket, a mount and a web console in one process, with no setup.
    #[command(after_help = help::UP)]
    Up(commands::up::Options),
    /// Run a metadata node.
    #[command(after_help = help::META)]
    Meta(commands::meta::Options),
    /// Inspect a metadata cluster and change its membership.
    #[command(subcommand)]
    Raft(commands::raft::Command),
    /// Manage access tokens, stores, volumes and proxy groups.
    #[command(subcommand)]
    Admin(commands::admin::Command),
    /// Create a volume.
    #[command(after_help = help::FORMAT)]
    Format(commands::format::Options),
    /// Create, renew and inspect TLS certificates.
    #[command(subcommand)]
    Cert(commands::cert::Command),
    /// Set up a secure cluster, and the services and mounts that start at boot.
    #[command(subcommand, after_help = help::INIT)]
    Init(commands::init::Command),
    /// Save a volume's address and credentials under a short name.
    Auth(commands::auth::Options),
    /// Mount a volume.
    Mount(commands::mount::Options),
    /// Run a caching proxy for mounts that are far from their bucket.
    Proxy(commands::proxy::Options),
    /// Serve a volume over the S3 and Swift APIs.
    #[command(after_help = help::GATEWAY)]
    Gateway(commands::gateway::Options),
    /// Run a part of the CSI driver for Kubernetes.
    #[command(subcommand)]
    Csi(commands::csi::Command),
    /// Unmount a volume.
    #[command(alias = "unmount", after_help = help::UMOUNT)]
    Umount(commands::umount::Options),
    /// Replace a running mount with the installed release, without disturbing its programs.
    Upgrade(commands::upgrade::Options),
    /// List the files whose acknowledged changes a mount has lost, or clear their errors.
    Losses(commands::losses::Options),
    /// Show a cluster's nodes, volumes, mounts and health.
    #[command(after_help = help::STATUS)]
    Status(commands::status::Options),
    /// Serve a read-only web console that shows health, replication lag and what a failover loses.
    Console(commands::console::Options),
    /// Show a mount's live operation rate, throughput, cache hits and unflushed data.
    Stats(commands::stats::Options),
    /// Show the count and latency of a mount's operations, by type.
    Profile(commands::profile::Options),
    /// Show a file's attributes, extents and segments.
    Info(commands::info::Options),
    /// List open and locked files on all clients.
    Lsof(commands::lsof::Options),
    /// End a client's session, which releases its locks, delegations and open files.
    Evict(commands::evict::Options),
    /// Show or change a volume's settings.
    Config(commands::config::Options),
    /// Manage continuous backups, and recover volumes from them.
    #[command(subcommand, after_help = help::BACKUP)]
    Backup(commands::backup::Command),
    /// Write a consistent copy of a live volume's metadata to a file.
    Dump(commands::dump::Options),
    /// Create a volume from a file that `heliofs dump` wrote.
    Load(commands::load::Options),
    /// Check a volume's metadata, objects and data for consistency.
    #[command(after_help = help::FSCK)]
    Fsck(commands::fsck::Options),
    /// Find objects that no metadata refers to.
    Gc(commands::gc::Options),
    /// Rewrite sparse objects, small objects and fragmented files.
    Compact(commands::compact::Options),
    /// Delete a volume and its objects.
    Destroy(commands::destroy::Options),
    /// Remove directory trees in one step.
    Rmr(commands::rmr::Options),
    /// Copy a file or directory tree without copying its data.
    Clone(commands::clone::Options),
    /// Prefetch files into the cache of a mount or a proxy group, check it, or evict them.
    Warmup(commands::warmup::Options),
    /// Show the disk usage of directories and their largest entries.
    Summary(commands::summary::Options),
    /// Benchmark a mount with large files, small files and stat calls.
    Bench(commands::bench::Options),
    /// Copy new and changed objects between buckets, volumes and local directories.
    #[command(after_help = help::SYNC)]
    Sync(commands::sync::Options),
    /// Benchmark an object store.
    Objbench(commands::objbench::Options),
    /// Manage the quotas of directories, users and groups.
    #[command(subcommand, after_help = help::QUOTA)]
    Quota(commands::quota::Command),
    /// Manage read-only snapshots of directories.
    #[command(subcommand, after_help = help::SNAPSHOT)]
    Snapshot(commands::snapshot::Command),
    /// Inspect and recover the data in a mount's staging directory.
    #[command(subcommand)]
    Staging(commands::staging::Command),
    /// Restore files from the trash, or from an earlier moment of the backup.
    #[command(after_help = help::RESTORE)]
    Restore(commands::restore::Options),
    /// Print the log of changes to a volume.
    Changelog(commands::changelog::Options),
    /// Manage read-only mirrors in other regions, and fail over to them.
    #[command(subcommand, after_help = help::MIRROR)]
    Mirror(commands::mirror::Command),
    /// Print the version, the commit and the wire protocol version.
    Version,
    /// Write man pages and shell completions.
    #[command(hide = true)]
    Manual(commands::manual::Options),
    /// Started by mounts.
    #[command(hide = true)]
    MountGuard { mount_point: PathBuf, parent: i32 },
    /// Started by mounts.
    #[command(hide = true)]
    MountWorker { mount_point: PathBuf, socket: i32 },
    /// Started by systemd when the host shuts down.
    #[command(hide = true)]
    MountStop { scope: String },
}

/// Runs what was typed.
pub(crate) fn run(cli: Cli) -> Outcome {
    let Cli {
        json,
        verbose,
        bucket_ca,
        command,
    } = cli;
    // The guard inherits the variable but not the working directory, and it needs no bucket. A worker
    // takes the file from its keeper's command line.
    if let Some(file) = &bucket_ca
        && !matches!(
            command,
            Command::MountGuard { .. } | Command::MountWorker { .. }
        )
    {
        heliofs_sdk::trust_bucket_ca(file)?;
    }
    match command {
        // These set up logging and threads by themselves.
        Command::Up(options) => return commands::up::run(&options, json, verbose),
        Command::Meta(options) => return commands::meta::run(options, json, verbose),
        Command::Mount(options) => return commands::mount::run(options, json, verbose),
        Command::MountWorker { socket, .. } => return commands::mount::worker::run(socket),
        Command::Proxy(options) => return commands::proxy::run(options, json, verbose),
        Command::Gateway(options) => return commands::gateway::run(options, json, verbose),
        Command::Console(options) => return commands::console::run(options, json, verbose),
        Command::Csi(command) => return commands::csi::run(command, verbose),
        Command::MountGuard {
            mount_point,
            parent,
        } => {
            return fuse_client::mount::guard::stand(&mount_point, parent)
                .while_("guard the mount");
        }
        _ if json => log::start(Role::Json, verbose, None)?,
        Command::Mirror(commands::mirror::Command::Worker(_)) => {
            log::start(Role::Worker, verbose, None)?;
        }
        _ => log::start(Role::Command, verbose, None)?,
    }
    match command {
        Command::Admin(command) => wait(commands::admin::run(command, json)),
        Command::Auth(options) => wait(commands::auth::run(options, json)),
        Command::Cert(command) => commands::cert::run(command, json),
        Command::Raft(command) => wait(commands::raft::run(command, json)),
        Command::Format(options) => wait(commands::format::run(options, json)),
        Command::Umount(options) => commands::umount::run(&options, json),
        Command::MountStop { scope } => commands::umount::at_shutdown::run(&scope),
        Command::Upgrade(options) => commands::upgrade::run(&options, json),
        Command::Losses(options) => commands::losses::run(&options, json),
        Command::Status(options) => wait(commands::status::run(options, json)),
        Command::Stats(options) => commands::stats::run(&options, json),
        Command::Profile(options) => commands::profile::run(&options, json),
        Command::Init(command) => wait(commands::init::run(command, json)),
        Command::Info(options) => wait(commands::info::run(options, json)),
        Command::Lsof(options) => wait(commands::lsof::run(options, json)),
        Command::Evict(options) => wait(commands::evict::run(options, json)),
        Command::Config(options) => wait(commands::config::run(options, json)),
        Command::Backup(command) => wait(commands::backup::run(command, json)),
        Command::Dump(options) => wait(commands::dump::run(options, json)),
        Command::Load(options) => wait(commands::load::run(options, json)),
        Command::Fsck(options) => wait(commands::fsck::run(options, json)),
        Command::Gc(options) => wait(commands::gc::run(options, json)),
        Command::Compact(options) => wait(commands::compact::run(options, json)),
        Command::Destroy(options) => wait(commands::destroy::run(options, json)),
        Command::Clone(options) => wait(commands::clone::run(options, json)),
        Command::Warmup(options) => commands::warmup::run(&options, json),
        Command::Sync(options) => {
            runtime(service_threads())?.block_on(commands::sync::run(options, json))
        }
        Command::Objbench(options) => wait(commands::objbench::run(options, json)),
        Command::Quota(command) => wait(commands::quota::run(command, json)),
        Command::Snapshot(command) => wait(commands::snapshot::run(command, json)),
        Command::Staging(command) => wait(commands::staging::run(command, json)),
        Command::Summary(options) => wait(commands::summary::run(options, json)),
        Command::Bench(options) => commands::bench::run(&options, json),
        Command::Restore(options) => wait(commands::restore::run(options, json)),
        Command::Rmr(options) => wait(commands::rmr::run(options, json)),
        Command::Changelog(options) => wait(commands::changelog::run(options, json)),
        Command::Mirror(command) => wait(commands::mirror::run(command, json)),
        Command::Version => commands::version::run(json),
        Command::Manual(options) => commands::manual::run(&options),
        Command::Up(_)
        | Command::Meta(_)
        | Command::Mount(_)
        | Command::MountWorker { .. }
        | Command::Proxy(_)
        | Command::Gateway(_)
        | Command::Console(_)
        | Command::Csi(_)
        | Command::MountGuard { .. } => unreachable!("handled above"),
    }
}

/// Runs a short command to its end. Two threads: it waits for the network and little else.
fn wait(command: impl Future<Output = Outcome>) -> Outcome {
    // Boxed, so that the executor is not compiled again for each command.
    runtime(2)?.block_on(command.boxed_local())
}
