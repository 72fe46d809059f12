//! `heliofs mirror …`: what a source keeps for its mirrors, and how a mirror is.
//!
//! - [`bucket`]: a mirror's own bucket; [`worker`]: fills it
//! - [`promote`]: the mirror becomes the volume; [`rejoin`]: the old source becomes its mirror
//! - [`slots`]: at the source; [`show`]: status at the mirror; [`token`]: waiting for what was written; [`verify`]: record by
//!   record

mod bucket;
mod promote;
mod rejoin;
mod show;
mod slots;
mod token;
mod verify;
mod worker;

use clap::{Args, Subcommand};
use heliofs_admin::mirror::slots::Change;

use crate::locate::connect::Access;
use crate::show::failure::Outcome;

/// A volume of some cluster.
#[derive(Args)]
pub(crate) struct At {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume. Commands that list things show all volumes without it.
    name: Option<String>,
}

/// What to do about mirrors.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Create a replication slot at the source, which retains the changelog and segments for a mirror.
    Create(slots::Create),
    /// List the replication slots at the source.
    List(At),
    /// Pause a mirror (run at the source). The changelog and segments are retained up to the slot's cap.
    Pause(slots::Named),
    /// Resume a paused mirror (run at the source).
    Resume(slots::Named),
    /// Delete a replication slot at the source. A mirror that is still running creates a new one and reloads.
    Delete(slots::Named),
    /// Show the state and replication lag of mirrors (run at the mirror).
    Status(show::Options),
    /// Print a consistency token, the volume's current position. At the source it covers every acknowledged change.
    Token(At),
    /// Wait until a mirror has reached a consistency token.
    Wait(token::Wait),
    /// Replace a mirror's metadata with a fresh copy from the source (run at the mirror).
    Reload(At),
    /// Give a mirror a replica bucket, into which objects are copied (run at the mirror).
    Bucket(bucket::Options),
    /// Copy objects into a mirror's replica bucket. Workers and mounts share this work.
    Worker(worker::Options),
    /// Promote a mirror, or all mirrors of a cluster, to accept writes in a new epoch. The source becomes read-only first.
    Promote(promote::Options),
    /// Make a former source a mirror of the promoted volume, and export the changes that only it has.
    Rejoin(rejoin::Options),
    /// Compare a mirror's metadata with the source's. Exits with status 2 if they differ.
    Verify(verify::Options),
}

pub(crate) async fn run(command: Command, json: bool) -> Outcome {
    match command {
        Command::Create(options) => slots::create(options, json).await,
        Command::List(at) => slots::list(at, json).await,
        Command::Pause(named) => slots::change(named, Change::Pause, json).await,
        Command::Resume(named) => slots::change(named, Change::Resume, json).await,
        Command::Delete(named) => slots::change(named, Change::Delete, json).await,
        Command::Status(options) => show::run(options, json).await,
        Command::Token(at) => token::print(at, json).await,
        Command::Wait(options) => token::wait(options, json).await,
        Command::Reload(at) => show::reload(at, json).await,
        Command::Bucket(options) => bucket::run(options, json).await,
        Command::Worker(options) => worker::run(options, json).await,
        Command::Promote(options) => promote::run(options, json).await,
        Command::Rejoin(options) => rejoin::run(options, json).await,
        Command::Verify(options) => verify::run(options, json).await,
    }
}
