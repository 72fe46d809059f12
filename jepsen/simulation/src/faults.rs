//! What breaks, and for how long. Durations lie on both sides of each limit: a lease (1 s), a recall (5 and 10 s), a session (30 s).

use std::ops::Range;
use std::rc::Rc;

use blockstore::layers::failing::Rates;

use crate::machine::pause;
use crate::schedule::World;

/// One fault.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    LeaderDies,
    /// It goes on for a while beside its successor.
    LeaderCutOff,
    ConnectionsReset,
    /// Which directions still pass, and for how many milliseconds.
    Cut(bool, bool, Range<u64>),
    /// Whether its machine says so, or falls silent.
    MountDies(bool),
    BucketFlaky,
    BucketDown(Range<u64>),
    /// One upload fails for good, while those beside it succeed.
    UploadDenied,
}

/// No mount is passed over for an outage as short as this.
const BRIEF: Range<u64> = 100..1_500;

impl Fault {
    /// A failure of one mount's bucket. However long it lasts, it excuses nothing.
    pub(crate) fn outage() -> Self {
        match rand::random_range(0..6) {
            0 => Self::UploadDenied,
            1 => Self::BucketDown(28_000..45_000),
            _ => Self::BucketDown(8_000..18_000),
        }
    }

    /// `harsh`: it may also kill or partition a mount, whose closed files may then be lost.
    pub(crate) fn any(harsh: bool) -> Self {
        let lasts = match rand::random_range(0..8) {
            0 if harsh => 28_000..36_000,
            1..5 if harsh => 3_000..13_000,
            _ => BRIEF,
        };
        match rand::random_range(0..if harsh { 11 } else { 8 }) {
            0 => Self::LeaderDies,
            1 => Self::LeaderCutOff,
            2 => Self::ConnectionsReset,
            3 => Self::Cut(true, false, lasts),
            4 => Self::Cut(false, true, lasts),
            5 => Self::BucketFlaky,
            6 => Self::BucketDown(lasts),
            7 | 8 => Self::Cut(false, false, lasts),
            9 => Self::UploadDenied,
            _ => Self::MountDies(rand::random()),
        }
    }

    /// Breaks something, waits, mends it.
    pub(crate) async fn strike(self, world: &Rc<World>) {
        let Some((slot, mount)) = world.any_mount() else {
            return;
        };
        tracing::info!(slot, "{self:?} begins");
        match self.clone() {
            Self::LeaderDies | Self::LeaderCutOff => {
                let leader = world.cluster.leader().expect("one is elected at the start");
                if leader.cut_off.is_cancelled() {
                    return;
                }
                leader.cut_off.cancel();
                // Nodes that see a process end vote at once.
                let election = match self {
                    Self::LeaderDies => {
                        leader.died.cancel();
                        20..1_500
                    }
                    _ => 1_300..1_900,
                };
                pause(election).await;
                world.cluster.elect();
                pause(0..1_000).await;
                leader.step_down();
            }
            Self::ConnectionsReset => mount.link.reset(),
            Self::Cut(to_nodes, from_nodes, lasts) => {
                mount.link.set(to_nodes, from_nodes);
                pause(lasts).await;
                if rand::random() {
                    mount.link.reset();
                }
                if !mount.is_dead.get() {
                    mount.link.set(true, true);
                }
            }
            Self::MountDies(says_so) => world.replace(slot, says_so).await,
            Self::BucketFlaky => {
                mount.bucket.set_rates(Rates {
                    error: 0.2,
                    lost_ack: 0.2,
                    short_body: 0.1,
                    flipped_bit: 0.1,
                    ..Rates::default()
                });
                pause(BRIEF).await;
                mount.bucket.set_rates(Rates::default());
            }
            Self::UploadDenied => {
                mount.bucket.deny_puts(1);
                pause(BRIEF).await;
                mount.bucket.deny_puts(0);
            }
            Self::BucketDown(lasts) => {
                mount.bucket.set_down(true);
                pause(lasts).await;
                mount.bucket.set_down(mount.is_dead.get());
            }
        }
        tracing::info!(slot, "{self:?} is over");
    }
}
