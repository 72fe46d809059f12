//! The task that watches the clock for a session: pings, deadlines of operations, a lost lease, a silent leader.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::clock::BootInstant;
use tokio_util::sync::CancellationToken;

use super::read_leases::LENT_FOR;
use super::rest::{self, IDLE_LEASES};
use super::shared::{Shared, wake};
use super::state::State;

/// The clock's resolution. All operations share one timer, and deadlines are this much late at most.
const TICK: Duration = Duration::from_millis(50);

/// Nothing wakes the clock, so it must not sleep through a deadline that is set meanwhile. The
/// nearest such deadline is the end of a name's loan to the kernel.
const PAUSE_MAX: Duration = LENT_FOR.saturating_add(TICK);

/// Runs until the session ends or its last handle is gone.
pub(super) async fn run(shared: Arc<Shared>, stop: CancellationToken) {
    let (mut pause, mut reviewed) = (Duration::ZERO, BootInstant::now());
    let (mut stopped, mut ended) = (pin!(stop.cancelled()), pin!(shared.ended.cancelled()));
    loop {
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = shared.rest.wanted.notified() => {}
            () = &mut stopped => return,
            () = &mut ended => return,
        }
        pause = look(&shared, &mut reviewed);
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

/// Begins or ends a rest, and returns whether the session rests. `reviewed` is when the use of the
/// lease was last looked at.
fn rests(shared: &Shared, reviewed: &mut BootInstant, now: BootInstant) -> bool {
    let (is_idle, lease) = {
        let state = shared.state.lock();
        (
            state.is_idle(),
            Duration::from_millis(state.welcome.lease_ms),
        )
    };
    if shared.rests_unless(!is_idle || shared.rest.is_wanted()) {
        return true;
    }
    if now.saturating_duration_since(*reviewed) >= lease * IDLE_LEASES {
        *reviewed = now;
        if shared.rest.take_unwanted() && is_idle {
            shared.begin_rest(now);
        }
    }
    shared.rests_unless(false)
}

/// Does what is due, and returns how long to sleep.
fn look(shared: &Shared, reviewed: &mut BootInstant) -> Duration {
    let now = BootInstant::now();
    shared.check_lease(now);
    let is_resting = rests(shared, reviewed, now);
    let (op_deadline, mut state) = (shared.options.op_deadline, shared.state.lock());
    let silent = is_silent(&state, now);
    let completions = state.expire(op_deadline, Instant::now());
    state.tend_read_leases(Instant::now());
    let pause = if is_resting {
        let every = rest::ping_every(&state.welcome);
        state.ping_if_due(every, now);
        let until_expiry = state.until_expiry(op_deadline, Instant::now());
        // The ping leaves a moment after it is due, and the next one counts from then.
        (state.until_ping(every, now) + TICK).min(until_expiry.max(TICK))
    } else {
        let every = ping_every(&state);
        let is_waking = shared.rest.contact.valid_at(now) && !state.awaits_pong();
        state.ping_if_due(if is_waking { Duration::ZERO } else { every }, now);
        next_pause(&state, shared.lease.left(), op_deadline, now)
    };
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
