//! A cluster of one node, made of what this node has of a cluster whose majority is lost for good.
//!
//! The node is not running. Its log goes on: with a membership of this node alone, and with a new epoch of each volume, by which
//! mounts and mirrors notice that what only the lost nodes had is gone. The disk gets a new identity, so that members of the old
//! cluster can neither ask it for votes nor lead it. All of it is one write of the log.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use heliofs_proto::ids::{Epoch, NodeId, Position, UnixNanos, VolumeId};
use heliofs_proto::v1::{self, local_command::Op, log_item::Item};
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, LogIdOptionExt};

use crate::config::CacheSizes;
use crate::observer::Observers;
use crate::raft::machine::StateMachine;
use crate::raft::types::{Entry, LogData, LogId, Membership, RaftPeer, Vote};
use crate::store::directory::{RECOVERY, StateDirectory};
use crate::store::identity::Identity;
use crate::store::{LogStore, OpenError, Seal, State, epoch_begin};

/// Elections that only lost nodes took part in: what mounts know of them must lie in the past.
const TERMS_SKIPPED: u64 = 1000;

/// Epochs that are left out: a mirror that was promoted by force has taken the next one.
const EPOCHS_SKIPPED: u32 = 1;

/// Entries read at once, in bytes of memory.
const READ_BYTES: usize = 8 << 20;

/// Why nothing can be recovered from a directory. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// There is no node.
    #[error("{} is not the data directory of a metadata node", .0.display())]
    NoNode(PathBuf),
    /// It can't be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The node has never been a member.
    #[error("node {0} has never belonged to a cluster")]
    Unformed(u64),
    /// The node's records make no sense.
    #[error("cannot read the records of this node: {0}")]
    Records(io::Error),
    /// The disk.
    #[error("{what}: {source}")]
    Io {
        /// What was attempted.
        what: &'static str,
        /// Why it failed.
        source: io::Error,
    },
}

fn failed(what: &'static str) -> impl FnOnce(io::Error) -> RecoveryError {
    move |source| RecoveryError::Io { what, source }
}

/// A member of the cluster as the survivor knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its id.
    pub node: NodeId,
    /// `host:port`.
    pub address: String,
    /// Its disk.
    pub store: [u8; 16],
}

/// What the survivor has of a volume.
#[derive(Clone, Debug)]
pub struct Survived {
    /// Its name and storage, its mirror's source.
    pub record: v1::Volume,
    /// The last change.
    pub position: Position,
    /// When that was made, by the leader's clock.
    pub time: UnixNanos,
    /// The epoch that it goes on in; `None`: it is a mirror, whose history is its source's, or stays read-only.
    pub epoch: Option<Epoch>,
    /// What mirrors of it said last.
    pub slots: Vec<v1::MirrorSlot>,
    /// Records are not what was applied.
    pub is_rotten: bool,
}

/// A node that is not running, and what it has.
pub struct Survivor {
    data_dir: PathBuf,
    log: LogStore,
    last: LogId,
    membership: Membership,
    volumes: Vec<Survived>,
    cluster: Option<u32>,
    backup_stores: BTreeMap<u32, v1::StorageConfig>,
    demotions: Vec<v1::VolumeDemote>,
}

impl Survivor {
    /// Reads everything that the node has, its whole log applied, and compares all records with their digests. Changes nothing.
    /// `seal`: the keys that the node runs with.
    pub async fn look_sealed(data_dir: &Path, seal: &Seal) -> Result<Self, RecoveryError> {
        let identity = Identity::read(data_dir)?;
        let identity = identity.ok_or_else(|| RecoveryError::NoNode(data_dir.to_owned()))?;
        let log = LogStore::open_sealed(data_dir, NodeId(identity.node), READ_BYTES, true, seal)?;
        let last = log.last().ok_or(RecoveryError::Unformed(identity.node))?;
        let scratch = StateDirectory::new(data_dir).snapshot_path(RECOVERY);
        let state = beside(data_dir, &scratch, seal)?;
        // A node applies what others have committed before its own disk has it.
        let applied = state.applied().0;
        let last = applied.filter(|it| it.index > last.index).unwrap_or(last);
        let read = read(&log, &state, last).await;
        let cluster = state.cluster_id().map(|it| it.0);
        let store_of = |it: v1::Volume| {
            // The record of a backup that was removed still names its bucket.
            let retention = meta_core::query::retention(&state.view(), VolumeId(it.id));
            let is_off = retention.is_ok_and(|it| it.backup.is_none());
            Some((
                it.id,
                state.backup(VolumeId(it.id)).store.filter(|_| !is_off)?,
            ))
        };
        let backup_stores = state.volumes().into_iter().filter_map(store_of).collect();
        drop(state);
        std::fs::remove_dir_all(&scratch).map_err(failed("remove the copy of the state"))?;
        let (membership, volumes) = read?;
        if membership.nodes().next().is_none() {
            return Err(RecoveryError::Unformed(identity.node));
        }
        Ok(Self {
            data_dir: data_dir.to_owned(),
            log,
            last,
            membership,
            volumes,
            cluster,
            backup_stores,
            demotions: Vec::new(),
        })
    }

    /// The node.
    pub fn node(&self) -> NodeId {
        NodeId(self.log.identity().node)
    }

    /// Where it was reached.
    pub fn address(&self) -> String {
        let me = self.membership.get_node(&self.node().0);
        me.map_or_else(String::new, |peer| peer.address.clone())
    }

    /// The other members, as far as the node has heard of them.
    pub fn others(&self) -> Vec<Member> {
        let nodes = self.membership.nodes();
        let others = nodes.filter(|(id, _)| **id != self.node().0);
        others
            .map(|(id, peer)| Member {
                node: NodeId(*id),
                address: peer.address.clone(),
                store: peer.store,
            })
            .collect()
    }

    /// Whether it had a vote: what does not may be far behind.
    pub fn votes(&self) -> bool {
        let mut voters = self.membership.voter_ids();
        voters.any(|voter| voter == self.node().0)
    }

    /// Term and index of the last entry of its log: of several survivors the one with the greatest has most.
    pub fn last(&self) -> (u64, u64) {
        (self.last.leader_id.term, self.last.index)
    }

    /// The volumes.
    pub fn volumes(&self) -> &[Survived] {
        &self.volumes
    }

    /// The id of the node's cluster.
    pub fn cluster_id(&self) -> Option<u32> {
        self.cluster
    }

    /// The separate bucket of a volume's backup.
    pub fn backup_store(&self, volume: u32) -> Option<&v1::StorageConfig> {
        self.backup_stores.get(&volume)
    }

    /// Has a volume come back read-only for `reason`, instead of in a new epoch.
    pub fn keep_read_only(&mut self, volume: u32, reason: String) {
        for survived in self.volumes.iter_mut().filter(|it| it.record.id == volume) {
            survived.epoch = None;
        }
        self.demotions.push(v1::VolumeDemote {
            volume,
            reason,
            ..v1::VolumeDemote::default()
        });
    }

    /// Makes a cluster of this node alone; it is reached at `address` from now on. Takes effect as a whole or not at all, whenever
    /// the process or the machine ends.
    pub fn found(self, address: String) -> Result<(), RecoveryError> {
        let before = self.log.identity();
        let identity = before.renewed();
        let voted = self.log.vote().map_or(0, |vote| vote.leader_id.term);
        let term = voted.max(self.last.leader_id.term) + TERMS_SKIPPED;
        let me = RaftPeer::new(address, identity.store);
        let membership = Membership::new(
            vec![BTreeSet::from([identity.node])],
            BTreeMap::from([(identity.node, me)]),
        );
        let membership = membership.expect("the one voter is the one node");
        let time = meta_leader::clock::now();
        let begun = self.volumes.iter().filter_map(|volume| {
            let begin = epoch_begin(VolumeId(volume.record.id), volume.epoch?.0, Bytes::new());
            Some(Item::Command(begin))
        });
        let demoted = self.demotions.into_iter().map(|demotion| {
            let op = Some(Op::VolumeDemote(demotion));
            Item::Local(v1::LocalCommand { op })
        });
        let items = begun.chain(demoted).map(|item| v1::LogItem {
            time,
            item: Some(item),
            ..v1::LogItem::default()
        });
        let epochs = v1::LogBatch {
            items: items.collect(),
        };
        let payloads = [
            EntryPayload::Membership(membership),
            EntryPayload::Normal(LogData::new(epochs)),
        ];
        let entries = payloads.into_iter().zip(self.last.index + 1..);
        let entries: Vec<Entry> = entries
            .map(|(payload, index)| Entry {
                log_id: LogId::new(term.into(), index),
                payload,
            })
            .collect();
        let vote = Vote::new(term, identity.node);
        self.log
            .go_on_as(&identity, &vote, self.last, &entries)
            .map_err(failed("write the log"))?;
        // If this is cut off, the next start does it.
        identity.write(&self.data_dir)?;
        Ok(())
    }
}

/// The node's state, to be written to without harm: files are shared with it, and what is changed is written beside them.
fn beside(data_dir: &Path, scratch: &Path, seal: &Seal) -> Result<State, RecoveryError> {
    let sizes = CacheSizes::default();
    let (copy, ..) = State::open_sealed(data_dir, &sizes, seal)?.checkpoint()?;
    let directory = StateDirectory::new(scratch);
    let made = std::fs::create_dir(scratch)
        .and_then(|()| std::fs::rename(&copy, directory.path(1)))
        .and_then(|()| directory.switch(1));
    made.map_err(failed("copy the state"))?;
    Ok(State::open_sealed(scratch, &sizes, seal)?)
}

/// Applies the whole log; the membership at its end, and the volumes.
async fn read(
    log: &LogStore,
    state: &State,
    last: LogId,
) -> Result<(Membership, Vec<Survived>), RecoveryError> {
    let mut machine = StateMachine::new(state.clone(), Observers::default());
    let mut next = state.applied().0.next_index();
    while next <= last.index {
        let entries = log.read(next, last.index + 1, READ_BYTES).await;
        let entries = entries.map_err(RecoveryError::Records)?;
        match (entries.first(), entries.last()) {
            (Some(first), Some(last)) if first.log_id.index == next => next = last.log_id.index + 1,
            _ => {
                let gap = format!("the log does not continue at entry {next}");
                return Err(RecoveryError::Records(io::Error::other(gap)));
            }
        }
        let entries = entries.into_iter().map(|entry| Ok((entry, None)));
        let applied = machine.apply(futures::stream::iter(entries)).await;
        applied.map_err(RecoveryError::Records)?;
    }
    let membership = state.applied().1.membership().clone();
    let volumes = state.volumes().into_iter().map(|record| {
        let id = VolumeId(record.id);
        let (position, time) = state.head(id).unwrap_or_default();
        let scrubbed = state.scrub(id, |_| true);
        let scrubbed = scrubbed.map_err(|error| RecoveryError::Records(io::Error::other(error)))?;
        let next = Epoch(position.epoch.0 + 1 + EPOCHS_SKIPPED);
        Ok(Survived {
            position,
            time,
            epoch: record.mirror.is_none().then_some(next),
            slots: state.slots(id),
            is_rotten: scrubbed.is_some_and(|scrubbed| !scrubbed.differing.is_empty()),
            record,
        })
    });
    Ok((membership, volumes.collect::<Result<_, RecoveryError>>()?))
}
