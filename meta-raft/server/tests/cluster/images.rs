//! Nodes are restored from images of different moments.

use super::*;

impl Cluster {
    fn copy(&self, from: &str, to: &str) {
        let [from, to] = [from, to].map(|it| self.dir.path().join(it));
        if to.exists() {
            std::fs::remove_dir_all(&to).unwrap();
        }
        let copied = std::process::Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status();
        assert!(copied.unwrap().success());
    }

    async fn stop_all(&mut self) {
        // Followers go first, so that the leader finds no successor.
        let leader = self.leader_id().await;
        let others: Vec<u64> = self
            .nodes
            .keys()
            .copied()
            .filter(|it| *it != leader)
            .collect();
        for id in others.into_iter().chain([leader]) {
            self.stop(id).await;
        }
    }

    /// Starts these nodes. The first one wins the election if it can, because the others never begin one.
    async fn start_led_by(&mut self, ids: &[u64]) {
        for id in ids {
            let raft = &mut self.configs.get_mut(id).unwrap().raft;
            let patience = if *id == ids[0] { 1 } else { 100 };
            raft.election_min = Duration::from_millis(300) * patience;
            raft.election_max = 2 * raft.election_min;
            self.start(*id).await;
            if *id != ids[0] {
                // A restarted node would vote for nobody until its long timeout has passed.
                let raft = self.nodes[id].raft().openraft();
                let vote = raft.with_raft_state(|it| *it.vote_ref()).await.unwrap();
                let release = openraft::raft::TransferLeaderRequest::new(vote, 0, None);
                raft.handle_transfer_leader(release).await.unwrap().unwrap();
            }
        }
    }

    async fn create_files(&self, volume: VolumeId, prefix: &str, count: usize) {
        for number in 0..count {
            self.create(volume, &format!("{prefix} {number}")).await;
        }
    }

    /// Expects the node to stop, with the state that it had.
    async fn refuses_to_follow(&mut self, id: u64, volume: VolumeId) {
        self.start(id).await;
        let node = &self.nodes[&id];
        let mut leadership = node.context().leadership.clone();
        let stopped = leadership.wait_for(|it| *it == meta_server::leadership::Leadership::Stopped);
        drop(timeout(SOON, stopped).await.expect("it goes on"));
        let why = node.raft().status().fatal;
        assert!(
            why.contains("another history") && why.contains("raft remove"),
            "{why}"
        );
        assert!(exists(node, volume, "lost 0") && !exists(node, volume, "new 0"));
        self.stop(id).await;
    }
}

/// Nodes 1 and 2 forget five files that node 3 has, and then write `count` others.
async fn two_go_back_in_time(count: usize) {
    let mut cluster = Cluster::new(3, |_| {}).await;
    let volume = cluster.volume("v").await;
    cluster.all_equal(volume).await;
    cluster.stop_all().await;
    for id in ["1", "2"] {
        cluster.copy(id, &format!("image {id}"));
    }
    // The restored nodes will use this term again, with the same leader.
    cluster.start_led_by(&[1, 2, 3]).await;
    cluster.create_files(volume, "lost", 5).await;
    cluster.all_equal(volume).await;
    cluster.stop_all().await;
    for id in ["1", "2"] {
        cluster.copy(&format!("image {id}"), id);
    }
    cluster.start_led_by(&[1, 2]).await;
    cluster.create_files(volume, "new", count).await;
    cluster.refuses_to_follow(3, volume).await;
    cluster.refuses_to_follow(3, volume).await;
    cluster.all_equal(volume).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_later_image_stops_beside_a_shorter_log() {
    two_go_back_in_time(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_later_image_stops_beside_a_longer_log() {
    two_go_back_in_time(30).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_node_and_a_lagging_one_do_not_overwrite_the_only_copy() {
    let mut cluster = Cluster::new(3, |_| {}).await;
    let volume = cluster.volume("v").await;
    cluster.all_equal(volume).await;
    cluster.stop_all().await;
    cluster.copy("2", "image");
    cluster.start_led_by(&[3, 2]).await;
    cluster.create_files(volume, "lost", 5).await;
    cluster.all_equal(volume).await;
    cluster.stop_all().await;
    cluster.copy("image", "2");
    // A second election takes them past the term of node 3.
    cluster.start_led_by(&[1, 2]).await;
    cluster.all_equal(volume).await;
    cluster.stop_all().await;
    cluster.start_led_by(&[1, 2]).await;
    cluster.create_files(volume, "new", 30).await;
    cluster.refuses_to_follow(3, volume).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_beat_at_a_position_that_a_replica_never_had_is_a_divergence() {
    let cluster = Cluster::new(1, |_| {}).await;
    for (name, epoch, seq) in [("later", 0, 99), ("other-epoch", 3, 1)] {
        let volume = cluster.volume(name).await;
        let state = &cluster.nodes[&1].context().state;
        let mut beat = state.beat(volume).unwrap();
        cluster.propose(Item::Beat(beat.clone())).await;
        assert_eq!(state.diverged(volume), None);
        beat.position = Some(v1::Position { epoch, seq });
        cluster.propose(Item::Beat(beat.clone())).await;
        assert_eq!(state.diverged(volume), beat.position.map(Position::from));
    }
}
