//! Gets the data of every mount in: what programs have written and closed there, and the cluster does not know of.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::v1;

use crate::hub::VolumeSessions;

/// How often it is looked whether all have answered.
const LOOK: Duration = Duration::from_millis(20);

/// Has every mount store what it holds back now, or held back when `call` began, and waits for it, until `until` at most. The call's
/// number, and the mounts that have not, or can't: then nobody else is waited for.
pub async fn store_all(
    volume: &VolumeSessions,
    call: u64,
    until: Instant,
) -> (u64, Vec<v1::Unstored>) {
    let call = volume.soft().begin_call(call);
    loop {
        let now = Instant::now();
        let unstored = volume.soft().unstored(call, now);
        let fails = unstored.iter().any(|mount| mount.files > 0);
        if unstored.is_empty() || fails || now >= until {
            return (call, unstored);
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// As long as it lives no leases are granted in a volume.
pub struct Stop(Option<Arc<VolumeSessions>>);

impl Stop {
    /// As [`store_all`]; from then on nothing is held back. Most is stored before anybody has to wait for it.
    pub async fn begin(volume: &Arc<VolumeSessions>, until: Instant) -> (Self, Vec<v1::Unstored>) {
        let (_, unstored) = store_all(volume, 0, until).await;
        volume.soft().begin_stop();
        let stop = Self(Some(Arc::clone(volume)));
        if !unstored.is_empty() {
            return (stop, unstored);
        }
        let (_, unstored) = store_all(volume, 0, until).await;
        (stop, unstored)
    }

    /// The volume is written elsewhere from now on, and these sessions are about to be told.
    pub fn for_good(mut self) {
        self.0 = None;
    }
}

impl Drop for Stop {
    fn drop(&mut self) {
        if let Some(volume) = &self.0 {
            volume.soft().end_stop();
        }
    }
}
