//! The metadata cluster as mounts can tell it: one log, and one leader after the other, each with the product's sessions and drivers
//! and an empty memory. Raft itself is left to the runs with real processes.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};

use heliofs_proto::ids::NodeId;
use heliofs_proto::v1;
use meta_leader::Leader;
use meta_leader::hub::{Hub, SessionTimings};
use meta_leader::observer::AppliedItem;
use object_store::memory::InMemory;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::invariants;
use crate::machine::pause;
use crate::node::{Node, Proposal};
use crate::records::Memory;
use crate::variant::Variant;

pub(crate) const NODES: [&str; 3] = ["one:1", "two:1", "three:1"];

/// For how many inodes the leaders of this process track caches, unless it is the default.
pub(crate) static TRACKED_INODES: OnceLock<NonZeroUsize> = OnceLock::new();

/// See the module.
pub(crate) struct Cluster {
    pub(crate) bucket: Arc<InMemory>,
    pub(crate) memory: Memory,
    /// By address, what was last elected there.
    pub(crate) listening: Mutex<BTreeMap<&'static str, (Node, Arc<Leader>)>>,
    /// `--inline-rate`, unless it is the default.
    inline_rate: Option<u64>,
}

impl Cluster {
    /// With a volume whose dead objects are deleted at once, and a leader.
    pub(crate) fn start(inline_rate: Option<u64>) -> Arc<Self> {
        let cluster = Arc::new(Self {
            bucket: Arc::default(),
            memory: Memory::new(),
            listening: Mutex::default(),
            inline_rate,
        });
        cluster.elect();
        cluster
    }

    /// The last one that was elected.
    pub(crate) fn leader(&self) -> Option<Node> {
        let listening = self.listening.lock();
        let nodes = listening.values().map(|(node, _)| node);
        nodes.max_by_key(|node| node.term).cloned()
    }

    /// The next node leads. The one before must be cut off.
    pub(crate) fn elect(self: &Arc<Self>) {
        let term = self.leader().map_or(1, |last| last.term + 1);
        tracing::info!(term, "elected");
        let (node, proposals) = Node::new(term, self.memory.clone());
        let place = term as usize % NODES.len();
        let mut timings = SessionTimings::default();
        if Variant::LongGrace.is_on() {
            timings.lease *= 5;
        }
        if Variant::NoExpiry.is_on() {
            timings.timeout *= 100;
        }
        let leader = Arc::new(Leader {
            id: NodeId(place as u64 + 1),
            node: Box::new(node.clone()),
            hub: Hub::new(self.memory.clone(), timings),
            leadership: node.leadership.subscribe(),
            damage: Default::default(),
        });
        if let Some(&max) = TRACKED_INODES.get() {
            leader.hub.set_tracked_inodes_max(max);
        }
        if let Some(rate) = self.inline_rate {
            leader.hub.set_inline_rate(rate);
        }
        tokio::spawn(Arc::clone(&leader).reign(node.died.clone()));
        tokio::spawn(Arc::clone(self).commit(node.clone(), leader.hub.clone(), proposals));
        if let Some((before, _)) = self.listening.lock().insert(NODES[place], (node, leader)) {
            before.died.cancel();
        }
    }

    /// Makes one entry of all that was proposed while the one before was synced.
    async fn commit(
        self: Arc<Self>,
        node: Node,
        hub: Hub,
        mut proposals: UnboundedReceiver<Proposal>,
    ) {
        let (cut_off, mut entry) = (&node.cut_off, Vec::new());
        while cut_off
            .run_until_cancelled(proposals.recv_many(&mut entry, usize::MAX))
            .await
            .is_some()
        {
            let (commands, waiters): (Vec<_>, Vec<_>) = entry.drain(..).unzip();
            // Now and then a disk is slow.
            let synced = pause(0..if rand::random_ratio(1, 20) { 150 } else { 6 });
            if cut_off.run_until_cancelled(synced).await.is_none() {
                // Its successor may have it.
                if rand::random() {
                    self.apply(commands);
                }
                return node.deposed.cancelled().await;
            }
            let items = self.apply(commands);
            hub.observer().applied(&items);
            for (item, waiter) in items.into_iter().zip(waiters) {
                // A driver of a term that is over no longer waits.
                waiter.send(item.reply).ok();
            }
        }
        node.deposed.cancelled().await;
    }

    fn apply(&self, commands: Vec<v1::Command>) -> Vec<AppliedItem<'static>> {
        let apply = |command| self.memory.apply(command);
        let items: Vec<_> = commands.into_iter().map(apply).collect();

        invariants::after_entry(&self.memory.0.read().records, &self.bucket, &items);
        items
    }
}
