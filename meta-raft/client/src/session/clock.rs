//! The task that watches the clock for a session: pings, deadlines of operations, a lost lease, a silent leader.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::clock::BootInstant;
use tokio_util::sync::CancellationToken;

use super::driver::{Shared, wake};
use super::read_leases::LENT_FOR;
use super::state::State;

/// The clock's resolution. All operations share one timer, and deadlines are this much late at most.
const TICK: Duration = Duration::from_millis(50);

/// Nothing wakes the clock, so it must not sleep through a deadline that is set meanwhile. The
/// nearest such deadline is the end of a name's loan to the kernel.
const PAUSE_MAX: Duration = LENT_FOR.saturating_add(TICK);

/// Runs until the session ends or its last handle is gone.
pub(super) async fn run(shared: Arc<Shared>, stop: CancellationToken) {
    let mut pause = Duration::ZERO;
    let (mut stopped, mut ended) = (pin!(stop.cancelled()), pin!(shared.ended.cancelled()));
    loop {
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = &mut stopped => return,
            () = &mut ended => return,
        }
        pause = look(&shared);
    }
}

/// Whether the leader has been silent for one and a half leases, by when it may have a successor.
pub(super) fn is_silent(state: &State, now: BootInstant) -> bool {
    let lease = Duration::from_millis(state.welcome.lease_ms.max(1));
    state.silent(lease * 3 / 2, now)
}

fn ping_every(state: &State) -> Duration {
    Duration::from_millis(state.welcome.lease_ms.max(1)) / 3
}

/// The time until the next tick at which something may be due. The leader cannot count as silent
/// before the lease has ended, and without a lease the clock skips no tick.
fn next_pause(
    state: &State,
    lease_left: Duration,
    op_deadline: Duration,
    now: BootInstant,
) -> Duration {
    if state.has_timed_read_leases() {
        return TICK;
    }
    let quiet = lease_left
        .min(state.until_ping(ping_every(state), now))
        .min(state.until_expiry(op_deadline, Instant::now()))
        .clamp(TICK, PAUSE_MAX);
    TICK * quiet.as_nanos().div_ceil(TICK.as_nanos()) as u32
}

/// Does what is due, and returns how long to sleep.
fn look(shared: &Shared) -> Duration {
    let now = BootInstant::now();
    shared.check_lease(now);
    let mut state = shared.state.lock();
    let silent = is_silent(&state, now);
    let completions = state.expire(shared.options.op_deadline, Instant::now());
    state.tend_read_leases(Instant::now());
    let every = ping_every(&state);
    state.ping_if_due(every, now);
    let pause = next_pause(&state, shared.lease.left(), shared.options.op_deadline, now);
    wake(state);
    for (caller, outcome) in completions {
        // A caller that has gone away doesn't mind.
        let _: Result<(), _> = caller.send(outcome);
    }
    if silent {
        shared.leader_silent.notify_one();
    }
    pause
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1;
    use heliofs_proto::v1::request::Body;
    use tokio::sync::oneshot;

    use super::*;

    const LEASE: Duration = Duration::from_secs(1);
    const DEADLINE: Duration = Duration::from_secs(30);

    fn attached(lease_ms: u64, now: BootInstant) -> State {
        let mut state = State::new(now);
        let welcome = v1::Welcome {
            lease_ms,
            ..Default::default()
        };
        state.attach(1, welcome, &[], now);
        state
    }

    #[test]
    fn an_idle_session_wakes_only_to_ping() {
        let mut now = BootInstant::now();
        let (mut state, end, mut wakeups) = (attached(1000, now), now + LEASE * 7, 0);
        while now < end {
            wakeups += 1;
            state.ping_if_due(ping_every(&state), now);
            let pause = next_pause(&state, LEASE / 2, DEADLINE, now);
            let frame = state.frame(now + TICK / 10).expect("a ping is due");
            state.pong(frame.ping);
            now = now + pause;
        }
        assert_eq!(wakeups, 20);
    }

    #[test]
    fn the_clock_sleeps_through_no_deadline() {
        let now = BootInstant::now();
        let mut state = attached(30_000, now);
        state.frame(now);
        assert_eq!(next_pause(&state, LEASE, DEADLINE, now), PAUSE_MAX);
        assert_eq!(next_pause(&state, TICK * 2, DEADLINE, now), TICK * 2);
        assert_eq!(next_pause(&state, Duration::ZERO, DEADLINE, now), TICK);
        assert_eq!(next_pause(&state, LEASE, TICK * 3, now), TICK * 3);
        let before_ping = now + (ping_every(&state) - TICK * 4);
        assert_eq!(next_pause(&state, LEASE, DEADLINE, before_ping), TICK * 4);

        let (caller, _response) = oneshot::channel();
        let request = Body::GetAttr(v1::GetAttr::default());
        state
            .submit(request, Some(caller), Instant::now() - DEADLINE)
            .unwrap();
        assert_eq!(next_pause(&state, LEASE, DEADLINE, now), TICK);
    }
}
