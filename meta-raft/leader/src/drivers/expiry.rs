//! Ends sessions that were silent for longer than the session time-out, and grace periods. Lets others in past the holds of those
//! that are silent while somebody waits, and logs the holds that are over.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::tick::Ticks;
use meta_core::query;

use crate::Leader;
use crate::volume_state::Wake;

/// Looks this often, or twenty times per time-out if that is more often.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// A tick that is this late says that the process did not run, rather than that the clients were silent.
const STALL: Duration = Duration::from_secs(1);

/// Runs until dropped.
pub(super) async fn run(leader: Arc<Leader>) {
    let timeout = leader.hub.timings().timeout;
    let every = LOOK_EVERY.min(timeout / 20).max(Duration::from_millis(1));
    let mut ticks = Ticks::new(every);
    let mut looked = Instant::now();
    loop {
        ticks.tick().await;
        let stalled = looked.elapsed() > 2 * every + STALL;
        looked = Instant::now();
        if stalled {
            tracing::warn!("this process was stalled; session timeouts start again");
        }
        // Without a quorum, healthy clients leave this leader and cannot attach again.
        if stalled || !leader.node.has_quorum() {
            for volume in leader.hub.volumes() {
                volume.soft().excuse(looked);
            }
        }
        for volume in leader.hub.volumes() {
            let (wake, mut expired, overdue) = {
                let now = Instant::now();
                let mut soft = volume.soft();
                let (wake, expired) = (soft.look(now), soft.expired(now, timeout));
                soft.review_claims(leader.hub.timings(), now);
                (wake, expired, soft.overdue(now))
            };
            leader.hub.wake(&volume, wake);
            let rested = volume.soft().grace.rests_until();
            if (looked..looked + every).contains(&rested) {
                // The reaper need not wait for the next tick.
                let (leader, volume) = (Arc::clone(&leader), Arc::clone(&volume));
                spawn_boxed(async move {
                    tokio::time::sleep_until(rested.into()).await;
                    leader.hub.wake(&volume, Wake::reaper(true));
                });
            }
            leader.log_notes(&volume);
            for session in overdue {
                if knows_conditions(&leader, volume.id) {
                    let name = leader.records().name(volume.id);
                    let mount = volume.soft().facts(session);
                    tracing::info!(session, volume = name, %mount, "a mount is unresponsive; other clients no longer wait for its leases");
                    volume.soft().pass_over(session);
                } else if volume.soft().begin_end(session) {
                    // What it has not committed yet would lie over what others write now.
                    expired.push(session);
                }
            }
            for session in expired {
                let name = leader.records().name(volume.id);
                let mount = volume.soft().facts(session);
                tracing::info!(session, volume = name, %mount, "a mount was unresponsive for too long; its locks and open files are released");
                leader.end_session(&volume, session).await;
            }
            let leader = Arc::clone(&leader);
            spawn_boxed(async move { leader.log_yields(&volume, false).await });
        }
    }
}

/// Whether the volume's core refuses a commit that comes after others were let in, and changed the file.
fn knows_conditions(leader: &Leader, volume: VolumeId) -> bool {
    let settings = leader
        .records()
        .snapshot_view(|view| query::settings(view, volume));
    match settings {
        Ok(settings) => settings.is_some_and(|it| it.has(Feature::ConditionalCommits)),
        Err(corruption) => {
            leader.damage.report("a volume's settings", &corruption);
            false
        }
    }
}
