//! `heliofs backup`: manages continuous backups, reads them, and recovers volumes from them.

mod read;
mod recover;
pub(crate) mod settings;

use clap::Subcommand;

use crate::service::signals::Stop;
use crate::show::failure::{Failure, Outcome};

/// What to do with a backup.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Turn a volume's backup on, or change its bucket, retention period or verification schedule.
    Create(settings::CreateOptions),
    /// Show the recovery point, the cost and the last verification of backups.
    Status(settings::StatusOptions),
    /// List the periods and marks that can be restored.
    #[command(alias = "ls")]
    List(read::Backup),
    /// Flush all mounts, and give that moment a name that `--at` accepts.
    Mark(settings::MarkOptions),
    /// Replay a backup, compare its digests and check that its objects exist. This writes nothing
    /// to any bucket.
    Verify(read::Backup),
    /// Show when a path was created, removed, renamed or replaced, and by whom.
    History(read::HistoryOptions),
    /// Restore volumes from their bucket into an empty cluster, with their tokens, quotas and proxy
    /// groups.
    Recover(recover::Options),
    /// Turn a volume's backup off and delete it, or remove one mark.
    Rm(settings::RemoveOptions),
}

pub(crate) async fn run(command: Command, json: bool) -> Outcome {
    match command {
        Command::Create(options) => settings::create(options, json).await,
        Command::Status(options) => settings::status(options, json).await,
        Command::List(backup) => read::list(backup, json).await,
        Command::Mark(options) => settings::mark(options, json).await,
        Command::Verify(backup) => until_stopped(read::verify(backup, json)).await,
        Command::History(options) => until_stopped(read::history(options, json)).await,
        Command::Recover(options) => until_stopped(recover::run(options, json)).await,
        Command::Rm(options) => settings::remove(options, json).await,
    }
}

/// A signal drops the command instead of killing it, so that its replayed records are removed.
async fn until_stopped(command: impl Future<Output = Outcome>) -> Outcome {
    let mut stop = Stop::catch()?;
    tokio::select! {
        outcome = command => outcome,
        signal = stop.wait() => {
            Err(Failure::new(format!("interrupted by {signal}")).hint("you can repeat the command"))
        }
    }
}
