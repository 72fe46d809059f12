//! Defects that openraft had, tried on our stores and network, so that neither a change of the pin nor one of ours brings them
//! back. By openraft's issue numbers:
//!
//! - #1808, a snapshot kept a membership that it replaced: here.
//! - #1761 (a write that waited while a snapshot replaced its entry ended the core), #1747 and #1898 (a leader without a quorum
//!   answered reads and took writes), #2080 (a bridge partition blocked elections), #1802 (commits without a quorum of five): with
//!   processes and cut links, in `heliofs/tests/cluster_partition.rs`.
//! - #1892, a snapshot that contradicts what is committed: needs two histories with one identity. Our nodes refuse the source
//!   of such a snapshot, another disk under a known id, before openraft sees it: `an_id_with_another_disk_is_refused` in
//!   `cluster.rs`. What openraft does with one is its own test.
//! - #1795, a leader's failed read of its log sent a follower entries out of place: needs a log that fails between two reads of a
//!   running leader. RocksDB can't be made to from outside (it holds the files open and reads recent entries from memory), and
//!   damage on disk already keeps a node from starting: `stores.rs`. The check that was added is openraft's and tested there.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::NodeId;
use meta_server::auth::TokenBearer;
use meta_server::config::CacheSizes;
use meta_server::observer::Observers;
use meta_server::raft::machine::StateMachine;
use meta_server::raft::members::Members;
use meta_server::raft::network::Dialer;
use meta_server::raft::purge::LogHolds;
use meta_server::raft::snapshot::SnapshotData;
use meta_server::raft::types::{Entry, LogId, Membership, SnapshotMeta, Vote};
use meta_server::raft::{Raft, RaftPeer};
use meta_server::store::{LogStore, State};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use openraft::{Config, EntryPayload, ServerState, Snapshot};
use tempfile::TempDir;
use tokio::sync::watch;

/// The node under test; it hears of the others only through what a test hands it.
const ME: u64 = 2;

struct Alone {
    raft: Raft,
    log: LogStore,
    state: State,
}

impl Alone {
    /// Our stores below openraft; peers that nobody answers for.
    async fn start(dir: &Path) -> Self {
        let log = LogStore::open(dir, NodeId(ME), 1 << 20, State::exists(dir).unwrap()).unwrap();
        let state = State::open(dir, &CacheSizes::default()).unwrap();
        let config = Config {
            heartbeat_interval: 20,
            election_timeout_min: 100,
            election_timeout_max: 200,
            // Only when a test asks for one.
            enable_elect: false,
            ..Config::default()
        };
        let dialer = Dialer::new(
            log.identity(),
            TokenBearer::new("test token").unwrap(),
            Default::default(),
            Duration::from_millis(200),
            LogHolds::default(),
            watch::channel(Members::default()).1,
        );
        let machine = StateMachine::new(state.clone(), Observers::default());
        let config = Arc::new(config.validate().unwrap());
        let raft = Raft::new(ME, config, dialer, log.clone(), machine)
            .await
            .unwrap();
        Self { raft, log, state }
    }

    async fn stop(self) {
        self.raft.shutdown().await.unwrap();
        self.log.stop().await.unwrap();
    }
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId {
        leader_id: term.into(),
        index,
    }
}

fn membership(voters: &[u64], learners: &[u64]) -> Membership {
    let nodes: BTreeMap<u64, RaftPeer> = voters
        .iter()
        .chain(learners)
        .map(|id| {
            // Nobody listens there.
            let address = format!("127.0.0.1:{id}");
            (
                *id,
                RaftPeer {
                    address,
                    store: [0; 16],
                },
            )
        })
        .collect();
    let voters: BTreeSet<u64> = voters.iter().copied().collect();
    Membership::new(vec![voters], nodes).unwrap()
}

fn member_entry(term: u64, index: u64, membership: Membership) -> Entry {
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Membership(membership),
    }
}

fn blank(term: u64, index: u64) -> Entry {
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Blank,
    }
}

/// openraft #1808: a node that had an uncommitted membership, later in the log than the one of the snapshot that replaced its
/// log, went on as a voter of it, and could elect itself against the real quorum.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_replaces_an_uncommitted_membership_that_it_covers() {
    let dir = TempDir::new().unwrap();
    let node = Alone::start(dir.path()).await;

    // Term 1, committed: voters 1 and 3, this node learns.
    let real = membership(&[1, 3], &[ME]);
    let append = |vote, prev_log_id, entries, leader_commit| AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    };
    let first = append(
        Vote::new_committed(1, 1),
        None,
        vec![member_entry(1, 0, real.clone()), blank(1, 1)],
        Some(log_id(1, 1)),
    );
    assert!(node.raft.append_entries(first).await.unwrap().is_ok());
    // Term 2, never committed: this node is a voter.
    let stale = membership(&[1, ME, 3], &[]);
    let second = append(
        Vote::new_committed(2, 3),
        Some(log_id(1, 1)),
        vec![blank(2, 2), member_entry(2, 3, stale.clone())],
        Some(log_id(1, 1)),
    );
    assert!(node.raft.append_entries(second).await.unwrap().is_ok());
    let wait = Some(Duration::from_secs(10));
    node.raft
        .wait(wait)
        .metrics(
            |metrics| metrics.membership_config.membership() == &stale,
            "the membership that is about to be wrong is in force",
        )
        .await
        .unwrap();

    // Term 3: the others went on without both entries, up to index 9, with the first membership.
    let source = TempDir::new_in(dir.path().parent().unwrap()).unwrap();
    let other = State::open(source.path(), &CacheSizes::default()).unwrap();
    let mut history = vec![member_entry(1, 0, real.clone()), blank(1, 1)];
    history.extend((2..10).map(|index| blank(3, index)));
    other.apply(&history).unwrap();
    let (path, last_log_id, last_membership) = other.checkpoint().unwrap();
    assert_eq!(last_log_id, Some(log_id(3, 9)));
    let snapshot = Snapshot {
        meta: SnapshotMeta {
            last_log_id,
            last_membership: last_membership.clone(),
        },
        snapshot: SnapshotData::temporary(path),
    };
    let vote = Vote::new_committed(3, 1);
    node.raft
        .install_full_snapshot(vote, snapshot)
        .await
        .unwrap();
    node.raft
        .wait(wait)
        .metrics(
            |metrics| {
                metrics.last_applied == last_log_id && *metrics.membership_config == last_membership
            },
            "the snapshot's membership is in force",
        )
        .await
        .unwrap();
    assert_eq!(node.state.applied(), (last_log_id, last_membership.clone()));
    assert_eq!(node.log.purged(), last_log_id, "the stale entries are gone");

    // A learner does not stand for election, however long it hears nothing. Being asked to is the same as waiting.
    let term = |node: &Alone| node.log.vote().unwrap();
    let before = term(&node);
    node.raft.trigger().elect(false).await.unwrap();
    // The core takes messages in order: this comes after the election that did not happen.
    let heartbeat = append(vote, last_log_id, Vec::new(), last_log_id);
    assert!(node.raft.append_entries(heartbeat).await.unwrap().is_ok());
    assert_eq!(term(&node), before, "a learner stood for election");
    let role = node.raft.metrics().borrow_watched().state;
    assert_eq!(role, ServerState::Learner);

    // Nor is the old one back after a restart.
    node.stop().await;
    let node = Alone::start(dir.path()).await;
    node.raft
        .wait(wait)
        .metrics(
            |metrics| *metrics.membership_config == last_membership,
            "the snapshot's membership is in force again",
        )
        .await
        .unwrap();
    assert_eq!(node.state.applied(), (last_log_id, last_membership));
    node.stop().await;
}
