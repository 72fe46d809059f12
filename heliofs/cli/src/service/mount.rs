//! Serves a volume, for `mount`, `up` and `gateway`, from its settings to its end.

mod begin;
pub(crate) mod identity;
pub(crate) mod keeper;
pub(crate) mod link;
pub(crate) mod messages;
pub(crate) mod options;
pub(crate) mod program;
pub(crate) mod subdir;
pub(crate) mod units;
pub(crate) mod upgrade;
mod utab;

use std::time::Duration;

use fuse_client::Mounted;

use crate::locate::control::Control;
use crate::locate::known_nodes;
use crate::service::signals::Stop;
use crate::show::failure::{Failure, Outcome};

/// How long a mount that is told to stop may take to store what it holds. Service managers kill after 90 s.
const STOP_WITHIN: Duration = Duration::from_secs(60);

/// Serves until the mount was unmounted and everything is stored, or a signal ends it.
pub(crate) async fn finish(mounted: &Mounted, control: &Control, stop: &mut Stop) -> Outcome {
    let ended = async {
        tokio::select! {
            ended = mounted.wait() => ended,
            signal = stop.wait() => {
                tracing::info!(signal, "unmounting");
                mounted.end_within(STOP_WITHIN).await
            }
        }
    };
    tokio::select! {
        ended = ended => ended.map_err(|error| {
            Failure::new(error).hint("the mount's log names all files, and says why they could not be flushed")
        }),
        never = control.answer(mounted) => match never {},
        never = known_nodes::keep_saving() => match never {},
    }
}
