//! Load generators and reference servers for `make bench`.
//!
//! - [`clients`], [`leader`]: many library clients, and the memory that they cost a leader
//! - [`commits`]: single commits beside etcd and a loopback round trip
//! - [`filer`]: how far SeaweedFS's filer.sync is behind
//! - [`gap`]: the longest time between two creates that succeeded
//! - [`mirror`]: how far a mirror is behind over a slow link, and how quickly it comes back
//! - [`null`]: a FUSE server that does almost nothing, as a limit
//! - [`scale`]: sessions that fill a volume with inodes

mod clients;
mod commits;
mod filer;
mod gap;
mod leader;
mod mirror;
mod null;
mod scale;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(
    name = "heliofs-load",
    version,
    about = "Load generators and reference servers for the benchmarks"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create files through metadata sessions, and print the latency of each commit.
    Commits(commits::Heliofs),
    /// Put keys into etcd, and print the latency of each commit.
    EtcdCommits(commits::Etcd),
    /// Print the latency of round trips over a loopback connection.
    Loopback,
    /// Fill a volume with empty files through metadata sessions.
    Inodes(scale::Inodes),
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
    /// Run library clients that follow the JSON requests on standard input.
    Clients,
    /// Let sessions open files at a leader without a cluster, and print its memory use.
    Leader(leader::Options),
}

fn main() -> anyhow::Result<()> {
    match Cli::parse().command {
        Command::Commits(options) => commits::heliofs(&options),
        Command::EtcdCommits(options) => commits::etcd(&options),
        Command::Loopback => commits::loopback(),
        Command::Inodes(options) => scale::inodes(&options),
        Command::Gap(options) => gap::run(&options),
        Command::Relay(options) => mirror::relay(&options),
        Command::MirrorLag(options) => mirror::lag(&options),
        Command::FilerLag(options) => filer::lag(&options),
        Command::MirrorCatchUp(options) => mirror::catch_up(&options),
        Command::Null(options) => null::serve(&options),
        Command::Clients => clients::run(),
        Command::Leader(options) => leader::run(&options),
    }
}
