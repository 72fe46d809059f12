//! The task that watches the clock for a session: pings, deadlines of operations, a lost lease, a silent leader.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::clock::BootInstant;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::driver::{Shared, wake};
use super::state::State;

/// How often it looks. One timer for all operations instead of one per operation; deadlines are this much late at most.
const TICK: Duration = Duration::from_millis(50);

/// Runs until the session ends or its last handle is gone.
pub(super) async fn run(shared: Arc<Shared>, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut stopped, mut ended) = (pin!(stop.cancelled()), pin!(shared.ended.cancelled()));
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = &mut stopped => return,
            () = &mut ended => return,
        }
        look(&shared);
    }
}

/// Whether the leader has been silent for one and a half leases, by when it may have a successor.
pub(super) fn is_silent(state: &State, now: BootInstant) -> bool {
    let lease = Duration::from_millis(state.welcome.lease_ms.max(1));
    state.silent(lease * 3 / 2, now)
}

fn look(shared: &Shared) {
    let now = BootInstant::now();
    shared.check_lease(now);
    let mut state = shared.state.lock();
    let lease = Duration::from_millis(state.welcome.lease_ms.max(1));
    let silent = is_silent(&state, now);
    let completions = state.expire(shared.options.op_deadline, Instant::now());
    state.tend_read_leases(Instant::now());
    state.ping_if_due(lease / 3, now);
    wake(state);
    for (caller, outcome) in completions {
        // A caller that has gone away doesn't mind.
        let _: Result<(), _> = caller.send(outcome);
    }
    if silent {
        shared.leader_silent.notify_one();
    }
}
