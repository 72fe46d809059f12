//! Decides what a node that does not vote yet should do, from what its peers report.

use std::collections::{BTreeMap, BTreeSet};

use heliofs_proto::v1::StatusResponse;

/// The response of each listed address, including the node's own, or why there is none.
pub(super) type Survey = BTreeMap<String, Result<StatusResponse, String>>;

/// The next thing to do.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing is safe now, for this reason.
    Wait(String),
    /// Form a cluster of all peers.
    Found,
    /// Ask the leader to remove the member whose disk this node's disk has replaced.
    Remove { leader: String, former: u64 },
    /// Ask the leader to add this node.
    Join { leader: String },
}

/// Whether a node has never been a member of any cluster.
fn is_empty(status: &StatusResponse) -> bool {
    status.role == "unformed" && status.cluster_id == 0 && status.last_log_index == 0
}

/// The step for the node with the status `own`, which is listed at `address`.
pub(super) fn next(address: &str, own: &StatusResponse, survey: &Survey) -> Step {
    // A node with a wrong --advertise would otherwise evict the healthy member at that address.
    match survey.get(address) {
        Some(Ok(found)) if found.store_uuid == own.store_uuid => {}
        Some(Ok(found)) => {
            return Step::Wait(format!(
                "node {} responds at this node's address {address}",
                found.node
            ));
        }
        _ => return Step::Wait(format!("this node cannot reach itself at {address}")),
    }
    let responses = || {
        survey
            .iter()
            .filter_map(|(at, it)| Some((at, it.as_ref().ok()?)))
    };
    if responses().all(|(_, status)| is_empty(status)) {
        return found(address, survey);
    }
    let clusters = responses().map(|(_, status)| status.cluster_id);
    if clusters
        .filter(|id| *id != 0)
        .collect::<BTreeSet<_>>()
        .len()
        > 1
    {
        return Step::Wait("the peers belong to different clusters: correct --peers".to_owned());
    }
    let leaders = responses().filter(|(_, status)| status.role == "leader");
    let Some((leader, status)) = leaders.max_by_key(|(_, status)| status.term) else {
        return Step::Wait(
            "a cluster exists, but none of the peers leads it; if a majority of its disks is \
             lost, run `heliofs raft recover` on a surviving node"
                .to_owned(),
        );
    };
    let leader = leader.clone();
    let mut others = status.nodes.iter().filter(|it| it.node != own.node);
    match others.find(|member| member.address == address) {
        // Only an empty disk replaces a member. A disk that returns after it was replaced must
        // not evict its successor.
        Some(former) if is_empty(own) => Step::Remove {
            leader,
            former: former.node,
        },
        _ => Step::Join { leader },
    }
}

/// The step when every peer that responds is empty.
///
/// A majority of empty nodes is not enough, because the silent peer may be the last one that has
/// the data.
fn found(address: &str, survey: &Survey) -> Step {
    let mut ids = BTreeSet::new();
    for (peer, response) in survey {
        match response {
            Err(why) => {
                return Step::Wait(format!(
                    "a new cluster is formed only when every peer responds, and {peer} does not: \
                     {why}"
                ));
            }
            Ok(status) if !ids.insert(status.node) => {
                return Step::Wait(format!(
                    "two peers have the id {}: correct --peers",
                    status.node
                ));
            }
            Ok(_) => {}
        }
    }
    // The lowest address, so that the order of the list does not matter.
    match survey.keys().next() {
        Some(founder) if founder != address => Step::Wait(format!(
            "all peers are empty, so {founder} forms the cluster"
        )),
        _ => Step::Found,
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::NodeStatus;

    use super::*;

    const ADDRESSES: [&str; 3] = ["a:1", "b:1", "c:1"];

    fn empty(node: u64) -> StatusResponse {
        StatusResponse {
            node,
            role: "unformed".to_owned(),
            store_uuid: node.to_be_bytes().to_vec().into(),
            ..StatusResponse::default()
        }
    }

    /// A member of the cluster of the nodes 1 to 3.
    fn member(node: u64, role: &str) -> StatusResponse {
        let nodes = ADDRESSES.iter().zip(1..).map(|(address, node)| NodeStatus {
            node,
            address: (*address).to_owned(),
            voter: true,
            ..NodeStatus::default()
        });
        StatusResponse {
            role: role.to_owned(),
            cluster_id: 7,
            last_log_index: 9,
            nodes: nodes.collect(),
            ..empty(node)
        }
    }

    fn step(index: usize, responses: [Option<StatusResponse>; 3]) -> Step {
        let own = responses[index].clone().unwrap();
        let responses = responses.map(|it| it.ok_or_else(|| "timeout".to_owned()));
        let survey = ADDRESSES.map(str::to_owned).into_iter().zip(responses);
        next(ADDRESSES[index], &own, &survey.collect())
    }

    #[test]
    fn only_the_first_node_founds_a_cluster_and_only_if_every_peer_responds_and_is_empty() {
        let states = |node: u64| {
            // A founder whose cluster has not committed anything yet.
            let founding = StatusResponse {
                role: "candidate".to_owned(),
                ..empty(node)
            };
            let members = ["follower", "leader"].map(|role| Some(member(node, role)));
            [
                [None, Some(empty(node + 10)), Some(founding)].as_slice(),
                &members,
            ]
            .concat()
        };
        let mut founded = Vec::new();
        for a in states(1) {
            for b in states(2) {
                for c in states(3) {
                    let all = [a.clone(), b.clone(), c];
                    for index in (0..3).filter(|index| all[*index].is_some()) {
                        if step(index, all.clone()) == Step::Found {
                            founded.push((index, all.clone()));
                        }
                    }
                }
            }
        }
        assert_eq!(founded, [(0, [11, 12, 13].map(|id| Some(empty(id))))]);
    }

    #[test]
    fn an_empty_disk_replaces_the_member_at_its_address_and_a_former_disk_does_not() {
        let with = |own| step(0, [Some(own), Some(member(2, "leader")), None]);
        let leader = "b:1".to_owned();
        let remove = Step::Remove {
            leader: leader.clone(),
            former: 1,
        };
        assert_eq!(with(empty(11)), remove);
        assert_eq!(with(member(21, "learner")), Step::Join { leader });
    }

    #[test]
    fn a_node_that_advertises_the_address_of_another_one_evicts_nobody() {
        let members = [member(1, "follower"), member(2, "leader")];
        let survey = ADDRESSES
            .map(str::to_owned)
            .into_iter()
            .zip(members.map(Ok));
        let step = next("a:1", &empty(11), &survey.collect());
        assert!(matches!(step, Step::Wait(why) if why.contains("node 1 responds")));
    }

    #[test]
    fn a_node_joins_neither_of_two_clusters() {
        let stranger = StatusResponse {
            cluster_id: 8,
            ..member(3, "leader")
        };
        let step = step(0, [empty(11), member(2, "leader"), stranger].map(Some));
        assert!(matches!(step, Step::Wait(why) if why.contains("different clusters")));
    }
}
