//! Long work does not stop the one thread that Raft runs on.

use std::sync::Arc;

use meta_server::Node;
use tokio::runtime::Builder;

use super::{Cluster, SOON, timeout};
use crate::lagging_tokens::Stall;

#[test]
fn a_follower_takes_appends_while_it_applies_a_long_entry() {
    let runtime = |threads| {
        Builder::new_multi_thread()
            .worker_threads(threads)
            .enable_all()
            .build()
    };
    let (main, commits) = (runtime(2).unwrap(), runtime(1).unwrap());
    main.block_on(async {
        let mut cluster = Cluster::new(3, |_| {}).await;
        let id = cluster.leader_id().await % 3 + 1;
        cluster.stop(id).await;
        let config = cluster.configs[&id].clone();
        let node = Node::start_with_commit_thread(config, commits.handle().clone());
        let node = node.await.unwrap();
        let (stall, is_stalled, resume) = Stall::new();
        node.context().observers.register(Arc::new(stall));
        cluster.volume("stall").await;
        is_stalled.await.unwrap();

        // The leader now needs this follower for its majority.
        cluster.stop(id % 3 + 1).await;
        let volume = timeout(SOON, cluster.volume("next")).await.unwrap();
        drop(resume);
        cluster.nodes.insert(id, node);
        cluster.all_equal(volume).await;
    });
}
