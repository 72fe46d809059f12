//! What can be typed, and which command runs for it.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::commands;
use crate::service::executor::{runtime, service_threads};
use crate::service::log::{self, Role};
use crate::show::failure::{Outcome, While};

/// A POSIX file system on object storage, with metadata in a Raft cluster.
#[derive(Parser)]
#[command(name = "heliofs", version = commands::version::LONG, propagate_version = true)]
pub(crate) struct Cli {
    /// Prints JSON instead of tables and sentences.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Logs more; twice: even more. RUST_LOG has the last word.
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub(crate) verbose: u8,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The commands.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Everything in one process: a metadata node, a directory as bucket, a mount. Needs no flags.
    Up(commands::up::Options),
    /// Runs a metadata node.
    Meta(commands::meta::Options),
    /// Looks at and changes the nodes of a metadata cluster.
    #[command(subcommand)]
    Raft(commands::raft::Command),
    /// Makes, shows and deletes tokens, stores, volumes and proxy groups.
    #[command(subcommand)]
    Admin(commands::admin::Command),
    /// Creates a volume.
    Format(commands::format::Options),
    /// Makes and shows certificates, with which nodes speak TLS.
    #[command(subcommand)]
    Cert(commands::cert::Command),
    /// Sets up nodes, proxies and mounts that start with this machine.
    #[command(subcommand)]
    Init(commands::init::Command),
    /// Saves how a volume is reached from here, under a name that stands for all of it.
    Auth(commands::auth::Options),
    /// Mounts a volume.
    Mount(commands::mount::Options),
    /// Serves objects to the mounts of a region that is far from their bucket, from this machine's disk.
    Proxy(commands::proxy::Options),
    /// Serves a volume's files as objects, over S3 and Swift.
    Gateway(commands::gateway::Options),
    /// Unmounts a volume.
    #[command(alias = "unmount")]
    Umount(commands::umount::Options),
    /// Shows a cluster's nodes, volumes and mounts.
    Status(commands::status::Options),
    /// Shows what a mount does, a line each second: operations, bytes, cache hits, unsaved data.
    Stats(commands::stats::Options),
    /// Shows which operations programs ask a mount for, and how long they take.
    Profile(commands::profile::Options),
    /// Shows what the metadata knows of a file: attributes, extents, segments.
    Info(commands::info::Options),
    /// Lists who has files open or locked, on any machine.
    Lsof(commands::lsof::Options),
    /// Shows or changes a volume's settings.
    Config(commands::config::Options),
    /// Writes a volume's metadata into a file, as of one moment, while it is in use.
    Dump(commands::dump::Options),
    /// Makes a volume from a file of `heliofs dump`.
    Load(commands::load::Options),
    /// Checks metadata, objects and data against each other.
    Fsck(commands::fsck::Options),
    /// Finds objects that nothing refers to.
    Gc(commands::gc::Options),
    /// Copies what lives in sparse objects together.
    Compact(commands::compact::Options),
    /// Destroys a volume and its objects.
    Destroy(commands::destroy::Options),
    /// Removes whole trees in one step.
    Rmr(commands::rmr::Options),
    /// Copies a file or a tree by sharing its data.
    Clone(commands::clone::Options),
    /// Reads files through a mount, so that they lie in its caches.
    Warmup(commands::warmup::Options),
    /// Shows what is below directories, and where most of it lies.
    Summary(commands::summary::Options),
    /// Measures a mount: large files, small files, attributes.
    Bench(commands::bench::Options),
    /// Copies what a bucket, a prefix or a local path lacks of another.
    Sync(commands::sync::Options),
    /// Measures an object store.
    Objbench(commands::objbench::Options),
    /// Limits what directories, users and groups may use.
    #[command(subcommand)]
    Quota(commands::quota::Command),
    /// Makes, shows and removes read-only copies of directories.
    #[command(subcommand)]
    Snapshot(commands::snapshot::Command),
    /// Shows what mounts with --writeback have staged or kept aside, and takes it out.
    #[command(subcommand)]
    Staging(commands::staging::Command),
    /// Shows what is in the trash, and puts it back.
    Restore(commands::restore::Options),
    /// Prints a volume's history.
    Changelog(commands::changelog::Options),
    /// Mirrors of volumes in other regions: slots at the source, status at the mirror.
    #[command(subcommand)]
    Mirror(commands::mirror::Command),
    /// Prints versions.
    Version,
    /// Writes man pages and completions.
    #[command(hide = true)]
    Manual(commands::manual::Options),
    /// Started by mounts.
    #[command(hide = true)]
    MountGuard { mount_point: PathBuf, parent: i32 },
}

/// Runs what was typed.
pub(crate) fn run(cli: Cli) -> Outcome {
    let Cli {
        json,
        verbose,
        command,
    } = cli;
    match command {
        // These set up logging and threads by themselves.
        Command::Up(options) => return commands::up::run(&options, json, verbose),
        Command::Meta(options) => return commands::meta::run(options, json, verbose),
        Command::Mount(options) => return commands::mount::run(options, json, verbose),
        Command::Proxy(options) => return commands::proxy::run(options, json, verbose),
        Command::Gateway(options) => return commands::gateway::run(options, json, verbose),
        Command::MountGuard {
            mount_point,
            parent,
        } => {
            return fuse_client::mount::guard::stand(&mount_point, parent)
                .while_("guard the mount");
        }
        _ if json => log::start(Role::Json, verbose, None)?,
        _ => log::start(Role::Command, verbose, None)?,
    }
    match command {
        Command::Admin(command) => wait(commands::admin::run(command, json)),
        Command::Auth(options) => wait(commands::auth::run(options, json)),
        Command::Cert(command) => commands::cert::run(command, json),
        Command::Raft(command) => wait(commands::raft::run(command, json)),
        Command::Format(options) => wait(commands::format::run(options, json)),
        Command::Umount(options) => commands::umount::run(&options, json),
        Command::Status(options) => wait(commands::status::run(options, json)),
        Command::Stats(options) => commands::stats::run(&options, json),
        Command::Profile(options) => commands::profile::run(&options, json),
        Command::Init(command) => commands::init::run(&command, json),
        Command::Info(options) => wait(commands::info::run(options, json)),
        Command::Lsof(options) => wait(commands::lsof::run(options, json)),
        Command::Config(options) => wait(commands::config::run(options, json)),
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
        | Command::Proxy(_)
        | Command::Gateway(_)
        | Command::MountGuard { .. } => unreachable!("handled above"),
    }
}

/// Runs a short command to its end. Two threads: it waits for the network and little else.
fn wait(command: impl Future<Output = Outcome>) -> Outcome {
    runtime(2)?.block_on(command)
}
