//! The mirror's own cluster, as a follower on its leader sees it.

use async_trait::async_trait;
use heliofs_proto::clock::BootInstant;
use heliofs_proto::ids::{Position, UnixNanos, VolumeId};
use heliofs_proto::v1;

/// Why a proposal has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// Another node leads: whatever is to be done, it does it.
    #[error("this node is no longer the mirror's leader")]
    NotLeader,
    /// The proposal may take effect or not.
    #[error("the outcome of a proposal is unknown: leadership may have been lost")]
    Unknown,
    /// The node has stopped.
    #[error("the mirror's node has stopped: {0}")]
    Stopped(String),
}

/// What applying a proposal answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answered {
    /// Done.
    Done,
    /// The volume is at this position.
    Replayed(Position),
    /// This load has begun.
    Load(u64),
    /// Another volume, of this id, has the name.
    NameTaken(VolumeId),
    /// It makes no sense as things are; why.
    Refused(String),
}

/// How the marker of a volume stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It names this cluster, and nobody else can have taken it before this moment, by both clocks.
    Held {
        /// By the one that counts sleep.
        until: BootInstant,
        /// By the wall clock, which goes on while a virtual machine is paused, once somebody sets it.
        until_wall: std::time::SystemTime,
    },
    /// It can't be renewed; why.
    Lapsed(String),
    /// It names another cluster, under a higher epoch.
    Lost(String),
}

/// The cluster that a volume is mirrored into, or that writes volumes which are fenced. Everything but [`Target::propose`] answers at once, from this node.
#[async_trait]
pub trait Target: Send + Sync + 'static {
    /// Waits until this node leads.
    async fn leads(&self);

    /// Waits until this node does not lead.
    async fn deposed(&self);

    /// The core level that all nodes of this cluster, and of the volume's own mirrors, are known to apply; 0: that is not known.
    fn core_level(&self, _volume: VolumeId) -> u32 {
        0
    }

    /// The id of the cluster; `None`: it was not formed.
    fn cluster_id(&self) -> Option<u32>;

    /// The volumes that are mirrors.
    fn mirrors(&self) -> Vec<v1::Volume>;

    /// The volumes that are written here and have a fence store, with its keys.
    fn fenced(&self) -> Vec<v1::Volume>;

    /// Says how the marker of a volume stands; `None`: this node keeps it no more.
    fn stand(&self, volume: VolumeId, standing: Option<Standing>);

    /// Addresses of the cluster's nodes.
    fn members(&self) -> Vec<String>;

    /// META-URL of the cluster.
    fn url(&self) -> String;

    /// Whether a volume of this name is written here: a promoted mirror is.
    fn owns(&self, name: &str) -> bool;

    /// Whether a mirror of this name was destroyed here, and nobody has asked for it since: it is not loaded.
    fn is_away(&self, name: &str) -> bool;

    /// How far a volume is, and its time there.
    fn head(&self, volume: VolumeId) -> Option<(Position, UnixNanos)>;

    /// The greatest position all of whose objects are in this region's bucket; with one bucket for both regions, how far it is.
    fn complete(&self, volume: VolumeId) -> Position;

    /// The oldest position whose segments may still be read or copied from the source's bucket.
    fn oldest_in_use(&self, volume: VolumeId) -> Position;

    /// The digest of the volume's records, and where they are.
    fn beat(&self, volume: VolumeId) -> Option<v1::Beat>;

    /// The first position at which a digest of the source did not agree.
    fn diverged(&self, volume: VolumeId) -> Option<Position>;

    /// The last position of the volume that may be proposed now, since somebody opens a copy there; `None`: any. Asked anew
    /// before each proposal, and some times a second.
    fn replay_limit(&self, volume: VolumeId) -> Option<Position>;

    /// Whether replay must wait until the metadata disks have more free space.
    fn replay_needs_space(&self, _volume: VolumeId) -> bool {
        false
    }

    /// The segments that replace inline data when the load in progress ends. This reads all of the
    /// volume's extents, and the error says why it could not.
    async fn needed_before_load(&self, _volume: VolumeId) -> Result<Vec<v1::CopyTask>, String> {
        Ok(Vec::new())
    }

    /// Logs, commits and applies. The order of calls is the order in the log.
    async fn propose(&self, item: v1::log_item::Item) -> Result<Answered, TargetError>;

    /// Shows how a follower is.
    fn publish(&self, status: v1::MirrorStatus);

    /// Shows why a wanted volume has no mirror, or with `None` that the problem is gone. An empty
    /// name stands for the source's list of volumes.
    fn publish_unmirrored(&self, _name: &str, _why: Option<String>) {}

    /// Shows whether the leader follows more than one cluster.
    #[doc(hidden)]
    fn publish_several_sources(&self, _several: bool) {}

    /// Shows whether the former source of a promoted volume still keeps its bucket.
    #[doc(hidden)]
    fn publish_former_keeper(&self, _volume: VolumeId, _keeper: Option<v1::BucketKeeper>) {}

    /// All volumes, including those that accept writes here.
    fn volumes(&self) -> Vec<v1::Volume> {
        self.mirrors()
    }

    /// The first position of each of the volume's epochs. `None`: they are not known.
    fn epochs(&self, _volume: VolumeId) -> Option<Vec<v1::Position>> {
        None
    }

    /// The slots of the volume's own mirrors.
    fn slots(&self, _volume: VolumeId) -> Vec<v1::MirrorSlot> {
        Vec::new()
    }

    /// What the cluster has recorded about the volume's other regions.
    fn regions(&self, _volume: VolumeId) -> v1::VolumeRegions {
        v1::VolumeRegions::default()
    }

    /// Whether all nodes apply `RegionsPut` and `MirrorSwitch`. This may ask the other nodes.
    async fn may_record(&self) -> bool {
        false
    }
}
