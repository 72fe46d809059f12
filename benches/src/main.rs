//! How fast are a mounted file system's metadata operations and small files? A load generator in the manner of mdtest, and the
//! table that sets two systems side by side. `benches/quick`, `benches/scale` and `benches/failover` run it.
//!
//! - [`load`]: the phases and how they are timed
//! - [`clients`], [`leader`]: many library clients, and the memory that they cost a leader, for `make bench-fleet`
//! - [`commits`]: single commits beside etcd and a loopback round trip
//! - [`filer`]: how far SeaweedFS's filer.sync is behind
//! - [`fsync`]: what one synced append costs on a device, the floor under every durable operation
//! - [`gap`]: the longest time between two creates that succeeded
//! - [`mirror`]: how far a mirror is behind over a slow link, and how quickly it comes back
//! - [`null`]: a FUSE server that does almost nothing, as a limit for `benches/compare`
//! - [`scale`]: millions of inodes, a file of a million extents, and others' latencies meanwhile
//! - [`sessions`]: many sessions for the console to show
//! - [`table`]: medians of repeated runs and their ratios

mod clients;
mod commits;
mod filer;
mod fsync;
mod gap;
mod leader;
mod load;
mod mirror;
mod null;
mod scale;
mod sessions;
mod table;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(
    name = "heliofs-load",
    version,
    about = "Measures metadata operations and small files on a mounted file system"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run every phase in a new directory and print one JSON line per phase.
    Run(load::Options),
    /// Print the latency of a 4 KiB append with fdatasync in a directory.
    Fsync {
        /// The directory to measure.
        directory: PathBuf,
    },
    /// Create files through metadata sessions, and print the latency of each commit.
    Commits(commits::Heliofs),
    /// Put keys into etcd, and print the latency of each commit.
    EtcdCommits(commits::Etcd),
    /// Print the latency of round trips over a loopback connection.
    Loopback,
    /// Fill a volume with empty files through metadata sessions.
    Inodes(scale::Inodes),
    /// Create one file with very many extents through a metadata session.
    Extents(scale::Extents),
    /// Operate on private files through a mount until stopped, and print each operation's latency.
    Others(scale::Others),
    /// Create files through a mount until stopped, and print the longest gap between two successes.
    Gap(gap::Options),
    /// Relay connections and add a round-trip delay.
    Relay(mirror::Relay),
    /// Commit at a fixed rate and print a mirror's replication lag.
    MirrorLag(mirror::Lag),
    /// Create directories in a SeaweedFS filer at a fixed rate and print the lag of another filer.
    FilerLag(filer::FilerLag),
    /// Let a mirror fall behind and print how fast it catches up.
    MirrorCatchUp(mirror::CatchUp),
    /// Serve a FUSE file system that does almost nothing, at each path on standard input.
    Null(null::Options),
    /// Attach many sessions that report activity, and keep them until stopped.
    Sessions(sessions::Options),
    /// Run library clients that follow the JSON requests on standard input.
    Clients,
    /// Let sessions open files at a leader without a cluster, and print its memory use.
    Leader(leader::Options),
    /// Compare two files of JSON lines in a table. The ratio is first / second.
    Table(table::Options),
}

fn main() -> anyhow::Result<()> {
    match Cli::parse().command {
        Command::Run(options) => load::run(&options),
        Command::Fsync { directory } => fsync::print(&directory),
        Command::Commits(options) => commits::heliofs(&options),
        Command::EtcdCommits(options) => commits::etcd(&options),
        Command::Loopback => commits::loopback(),
        Command::Inodes(options) => scale::inodes(&options),
        Command::Extents(options) => scale::extents(&options),
        Command::Others(options) => scale::others(&options),
        Command::Gap(options) => gap::run(&options),
        Command::Relay(options) => mirror::relay(&options),
        Command::MirrorLag(options) => mirror::lag(&options),
        Command::FilerLag(options) => filer::lag(&options),
        Command::MirrorCatchUp(options) => mirror::catch_up(&options),
        Command::Null(options) => null::serve(&options),
        Command::Sessions(options) => sessions::run(&options),
        Command::Clients => clients::run(),
        Command::Leader(options) => leader::run(&options),
        Command::Table(options) => table::print(&options),
    }
}
