//! What the followers of mirrored volumes say of themselves: written by whoever follows, shown by `heliofs mirror status`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::limits::MIRROR_SILENT_AFTER;
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1;
use parking_lot::Mutex;

use crate::replay_holds::ReplayHolds;

/// The complete position, and a number that changes with other progress.
type CopyProgress = (Position, u64);

/// The last word of each follower on this node, and when it was said; cheap to clone.
#[derive(Clone, Default)]
pub struct MirrorBoard {
    told: Arc<Mutex<BTreeMap<VolumeId, (v1::MirrorStatus, Instant)>>>,
    holds: ReplayHolds,
    has_several_sources: Arc<AtomicBool>,
    unmirrored: Arc<Mutex<BTreeMap<String, String>>>,
    /// By the name of the volume.
    comparisons: Arc<Mutex<BTreeMap<String, v1::MirrorComparison>>>,
    /// The mirrors of this cluster's volumes, by cluster id. They repeat it to each new leader.
    announced: Arc<Mutex<BTreeMap<VolumeId, BTreeMap<u32, Announced>>>>,
    /// The former sources that still respond with the bucket that a promoted volume reads from.
    former_keepers: Arc<Mutex<BTreeMap<VolumeId, v1::BucketKeeper>>>,
    /// For volumes with pending objects: their complete position, and since when it has stood still.
    copying: Arc<Mutex<BTreeMap<VolumeId, (CopyProgress, Instant)>>>,
    /// The promoted volumes that have restored all that they can until a copier has run.
    restored: Arc<Mutex<Vec<VolumeId>>>,
}

/// What a mirror has said about itself.
#[derive(Clone)]
pub(crate) struct Announced {
    pub(crate) url: String,
    pub(crate) by_admin: bool,
    /// See [`v1::BucketKeeper::bucket`].
    pub(crate) bucket: Option<String>,
    pub(crate) doing: Doing,
    pub(crate) at: Instant,
}

impl MirrorBoard {
    /// Records whether this node is configured to mirror more than one cluster.
    pub fn set_several_sources(&self, several: bool) {
        self.has_several_sources.store(several, Ordering::Relaxed);
    }

    pub(crate) fn has_several_sources(&self) -> bool {
        self.has_several_sources.load(Ordering::Relaxed)
    }

    /// A follower says how it is.
    pub fn publish(&self, status: v1::MirrorStatus) {
        let volume = VolumeId(status.volume);
        self.told.lock().insert(volume, (status, Instant::now()));
    }

    /// What was said of a volume. Lag and silence have grown since it was said.
    pub fn status(&self, volume: VolumeId) -> Option<v1::MirrorStatus> {
        let told = self.told.lock();
        let (status, at) = told.get(&volume)?;
        let since = u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        Some(v1::MirrorStatus {
            lag_ms: status.lag_ms.saturating_add(since),
            contact_ms: status.contact_ms.map(|ms| ms.saturating_add(since)),
            ..status.clone()
        })
    }

    /// Records why a wanted volume has no mirror here, or with `None` that the problem is gone.
    /// An empty name stands for the source's list of volumes.
    pub fn set_unmirrored(&self, name: &str, why: Option<String>) {
        let mut unmirrored = self.unmirrored.lock();
        match why {
            Some(why) => unmirrored.insert(name.to_owned(), why),
            None => unmirrored.remove(name),
        };
    }

    /// The wanted volumes that have no mirror here.
    pub fn unmirrored(&self) -> Vec<v1::Unmirrored> {
        let all = self.unmirrored.lock().clone().into_iter();
        all.map(|(name, why)| v1::Unmirrored { name, why })
            .collect()
    }

    /// Replaces the results of the periodic comparisons with the sources, by the volume's name.
    pub fn set_comparisons(&self, all: BTreeMap<String, v1::MirrorComparison>) {
        *self.comparisons.lock() = all;
    }

    pub(crate) fn comparison(&self, name: &str) -> Option<v1::MirrorComparison> {
        self.comparisons.lock().get(name).copied()
    }

    /// Notes a mirror's address. Only clusters that have one of the volume's `slots` are kept.
    pub(crate) fn announce(
        &self,
        volume: VolumeId,
        cluster: u32,
        announced: Announced,
        slots: &[v1::MirrorSlot],
    ) {
        let mut all = self.announced.lock();
        let mirrors = all.entry(volume).or_default();
        mirrors.insert(cluster, announced);
        mirrors.retain(|cluster, _| slots.iter().any(|slot| slot.cluster_id == *cluster));
    }

    pub(crate) fn announced(&self, volume: VolumeId, cluster: u32) -> Option<Announced> {
        self.announced.lock().get(&volume)?.get(&cluster).cloned()
    }

    /// What the slot's mirror has said, unless it has fallen silent since.
    pub(crate) fn just_announced(&self, slot: &v1::MirrorSlot) -> Option<Announced> {
        let announced = self.announced(VolumeId(slot.volume), slot.cluster_id);
        announced.filter(|it| it.at.elapsed() <= MIRROR_SILENT_AFTER)
    }

    /// Records whether a promoted volume's former source still keeps its bucket.
    #[doc(hidden)]
    pub fn set_former_keeper(&self, volume: VolumeId, keeper: Option<v1::BucketKeeper>) {
        let mut all = self.former_keepers.lock();
        match keeper {
            Some(keeper) => all.insert(volume, keeper),
            None => all.remove(&volume),
        };
    }

    pub(crate) fn former_keeper(&self, volume: VolumeId) -> Option<v1::BucketKeeper> {
        self.former_keepers.lock().get(&volume).cloned()
    }

    /// Notes how far a volume's copying is, or with `None` that no object is pending.
    pub(crate) fn note_copying(&self, volume: VolumeId, complete: Option<CopyProgress>) {
        let mut all = self.copying.lock();
        match complete {
            None => drop(all.remove(&volume)),
            Some(complete) if all.get(&volume).is_some_and(|it| it.0 == complete) => {}
            Some(complete) => drop(all.insert(volume, (complete, Instant::now()))),
        }
    }

    pub(crate) fn copy_stalled(&self, volume: VolumeId) -> Duration {
        let since = self.copying.lock().get(&volume).map(|it| it.1);
        since.map_or(Duration::ZERO, |it| it.elapsed())
    }

    pub(crate) fn set_restored(&self, volumes: Vec<VolumeId>) {
        *self.restored.lock() = volumes;
    }

    pub(crate) fn is_restored(&self, volume: VolumeId) -> bool {
        self.restored.lock().contains(&volume)
    }

    /// Where followers on this node must stop for a moment.
    pub fn holds(&self) -> &ReplayHolds {
        &self.holds
    }

    /// This node leads no more: what it knows grows old.
    pub fn clear(&self) {
        self.told.lock().clear();
        self.unmirrored.lock().clear();
        self.announced.lock().clear();
        self.former_keepers.lock().clear();
        self.copying.lock().clear();
        self.restored.lock().clear();
    }
}
