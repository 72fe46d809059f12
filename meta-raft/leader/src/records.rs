//! What a leader reads: the records that the log has led to.

use heliofs_proto::ids::{ClusterId, Position, VolumeId};
use heliofs_proto::v1;
use meta_core::{Corruption, View};

use crate::reads::Answer;

/// The state of a node. No call waits for more than a disk.
pub trait Records: Send + Sync + 'static {
    /// Calls `read` once, with the records of all volumes at one moment.
    fn read(&self, read: &mut dyn FnMut(&dyn View));

    /// The cluster's id, once it was formed.
    fn cluster_id(&self) -> Option<ClusterId>;

    /// All volumes.
    fn volumes(&self) -> Vec<v1::Volume>;

    /// One volume.
    fn volume(&self, volume: VolumeId) -> Option<v1::Volume>;

    /// Whether the volume's replica bucket gets only the objects that its region asks for.
    fn copies_on_demand(&self, _volume: VolumeId) -> bool {
        false
    }

    /// The index of the last log entry that took back a demotion or a handover of the volume.
    fn taken_back(&self, _volume: VolumeId) -> Result<Option<u64>, Corruption> {
        Ok(None)
    }

    /// The volume's position at the last [`crate::Node::discard_silence`].
    fn silence_discarded(&self, _volume: VolumeId) -> Result<Position, Corruption> {
        Ok(Position::START)
    }

    /// Says of the extents in these answers which of their segments lie in another region's bucket only.
    fn tell_elsewhere(
        &self,
        volume: VolumeId,
        answers: &mut [(u64, Answer)],
    ) -> Result<(), Corruption>;
}

impl dyn Records {
    /// [`Records::read`], with a result.
    pub(crate) fn snapshot_view<R>(&self, read: impl FnOnce(&&dyn View) -> R) -> R {
        let (mut read, mut result) = (Some(read), None);
        self.read(&mut |view| result = read.take().map(|read| read(&view)));
        result.expect("the records call their reader once")
    }

    /// `None`: the volume is no mirror, or there is none.
    pub(crate) fn mirror(&self, volume: VolumeId) -> Option<v1::MirrorOf> {
        self.volume(volume)?.mirror
    }

    /// Whether the volume's history comes from elsewhere.
    pub(crate) fn is_mirror(&self, volume: VolumeId) -> bool {
        self.mirror(volume).is_some()
    }

    /// What a volume is called in the log; its number if it is gone.
    pub(crate) fn name(&self, volume: VolumeId) -> String {
        let found = self.volume(volume);
        found.map_or_else(|| volume.to_string(), |found| found.name)
    }
}

/// A volume's records as they were at an earlier position.
pub trait Pinned: Send + Sync {
    /// That position.
    fn position(&self) -> Position;

    /// The records.
    fn view(&self) -> &dyn View;
}
