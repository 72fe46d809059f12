//! Tasks that run while this node leads. They propose commands and never edit anything themselves.
//!
//! - `reign`: makes the soft state when a term begins, runs the drivers, drops all when it ends
//! - [`reap`]: removes orphans that nobody has open; [`work`]: goes on with erasures and tree removals
//! - [`expiry`]: ends sessions that are silent
//! - `survey`: finds orphans that no absent session can have open
//!
//! Drivers share the log with clients. Each has little under way at once. While other commands use
//! the log, it rests as long as it worked, so that it takes at most half of what the log can do.

pub mod expiry;
pub mod reap;
mod reign;
pub(crate) mod survey;
pub mod work;

use std::time::{Duration, Instant};

/// Longest rest of a driver between two steps.
const REST_MAX: Duration = Duration::from_millis(100);

/// How long a driver waits after its steps failed: the lead is about to change, or a command is refused that should not be.
const FAILED_REST: Duration = Duration::from_secs(1);

/// How a driver's step went.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Nothing was to be done.
    Idle,
    /// Something was done; there may be more.
    More,
    /// Something could not be done now.
    Failed,
}

/// Rests as long as the step took.
pub async fn rest(step: Step, began: Instant) {
    match step {
        Step::Idle => {}
        Step::More => tokio::time::sleep(began.elapsed().min(REST_MAX)).await,
        Step::Failed => tokio::time::sleep(FAILED_REST).await,
    }
}
