//! A node with as many claims as it has announced to the scheduler.

use std::fs;

use heliofs_csi::wire::csi::Empty;
use heliofs_csi::wire::csi::node_client::NodeClient;
use tonic::Code;

use super::driver::{Controller, MIB, Node, VOLUME, assert_fails, creation, secrets};
use crate::support::{Cluster, need_root_and_fuse, noise, short_or_long};

#[test]
#[ignore = "needs root and FUSE"]
fn a_node_serves_all_claims_that_it_announces_at_once() {
    need_root_and_fuse();
    let count = short_or_long(5, 100);
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let (controller, node) = (Controller::start(), Node::with_memory_for(count));
    let admin = secrets(&cluster, &cluster.token_file);
    let info = async |it| NodeClient::new(it).node_get_info(Empty {}).await;
    let announced = node.plugin.call(info).unwrap().max_volumes_per_node;
    assert_eq!(announced as u64, count);

    let publish = |index: u64| {
        let name = format!("claim-{index}");
        let claim = controller.create(creation(&name, 16 * MIB, &admin));
        let id = claim.unwrap().volume_id;
        let pod = node.publish(node.publication(&id, &name, &admin));
        pod.map(|pod| (index, id, pod))
    };
    let claims: Vec<_> = (0..count).map(|index| publish(index).unwrap()).collect();
    assert_fails(publish(count), Code::ResourceExhausted, "memory limit");
    std::thread::scope(|scope| {
        for (index, _, pod) in &claims {
            scope.spawn(|| fs::write(pod.join("output"), noise(1 << 20, *index)).unwrap());
        }
    });
    for (_, id, pod) in &claims {
        node.unpublish(id, pod).unwrap();
    }

    let whole = cluster.mount(VOLUME);
    for (index, id, _) in &claims {
        let (_, directory) = id.split_once('/').unwrap();
        let stored = fs::read(whole.join(directory).join("output")).unwrap();
        assert!(stored == noise(1 << 20, *index), "{id}");
    }
    whole.unmount();
}
