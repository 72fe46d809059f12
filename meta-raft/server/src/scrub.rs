//! Every node reads all of its records again, slowly, and compares them with the digests: what rotted at rest is found before a
//! reader meets it.

use std::time::{Duration, Instant};

use heliofs_proto::ids::VolumeId;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::damage::Damage;
use crate::store::State;

/// A pass pauses for this many times as long as it has worked, so it takes a tenth of one thread.
/// Unlike a rate of records, this also holds for large records, slow disks and busy nodes.
const PAUSE_FACTOR: u32 = 9;
/// Bounds how long a shutdown waits for a pause.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The node rests for this many times as long as a pass took, which makes 2% of a thread overall.
/// Slower passes would instead keep their RocksDB snapshot, and the space it pins, all the time.
const REST_FACTOR: u32 = 4;

/// The time until the next pass, after one that `took` this long.
fn rest(every: Duration, took: Duration) -> Duration {
    every.saturating_sub(took).max(took * REST_FACTOR)
}

/// Until cancelled. Passes over all volumes begin at least `every` apart; zero: never.
pub async fn run(state: State, damage: Damage, every: Duration, cancel: CancellationToken) {
    if every.is_zero() {
        return;
    }
    // What was just opened, or is being loaded, need not be read at once.
    let mut wait = every;
    while cancel.run_until_cancelled(sleep(wait)).await.is_some() {
        let began = Instant::now();
        for volume in state.volumes() {
            let (state, damage, cancel) = (state.clone(), damage.clone(), cancel.clone());
            let (volume, name) = (VolumeId(volume.id), volume.name);
            let pass = tokio::task::spawn_blocking(move || pass(&state, &damage, volume, &cancel));
            if let Err(error) = pass.await {
                tracing::error!(volume = name, %error, "a scrub failed");
            }
        }
        wait = rest(every, began.elapsed());
    }
}

fn pass(state: &State, damage: &Damage, volume: VolumeId, cancel: &CancellationToken) {
    let began = Instant::now();
    let mut resumed = began;
    let scrubbed = state.scrub(volume, |_| {
        std::thread::sleep((resumed.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
        resumed = Instant::now();
        !cancel.is_cancelled()
    });
    match scrubbed {
        Ok(None) => {}
        Ok(Some(scrubbed)) if scrubbed.differing.is_empty() => {
            let (records, took) = (scrubbed.records, began.elapsed());
            tracing::info!(
                volume = state.name(volume),
                records,
                ?took,
                "the scrub found that all records match their digests"
            );
        }
        Ok(Some(scrubbed)) => {
            tracing::error!(
                volume = state.name(volume), position = %scrubbed.position, sums = ?scrubbed.differing,
                "this node has records that do not match their digests: replace it, or reload the \
                 mirror"
            );
            state.note_rot(volume, &scrubbed);
        }
        Err(corruption) => damage.report("the records for a scrub", &corruption),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_passes_keep_the_interval_and_long_ones_take_a_fifth_of_the_time() {
        let minutes = |count: u64| Duration::from_secs(60 * count);
        assert_eq!(rest(minutes(10), minutes(1)), minutes(9));
        assert_eq!(rest(minutes(10), minutes(600)), minutes(2400));
    }
}
