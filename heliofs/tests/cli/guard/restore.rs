//! Restore drills, and recovery while the former cluster may be alive.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;

use heliofs_proto::v1::PromoteMirrorRequest;
use meta_client::{ClusterOptions, Token};

use super::{Production, one_node, run, store};
use crate::support::token::token;
use crate::support::{Cluster, Mount, noise};

/// Replaces a node by a socket that never responds, as behind a partition.
fn partition(cluster: &mut Cluster, node: usize) -> TcpListener {
    cluster.kill_node(node);
    TcpListener::bind(cluster.nodes[node].address()).unwrap()
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_drill_copy_is_read_checked_and_destroyed_without_touching_the_bucket() {
    let mut production = Production::start();
    let _silent = partition(&mut production.cluster, 0);
    let Production { bucket, dump, .. } = &production;
    let before = production.objects();
    let mut test = one_node();
    let url = test.volume_url("drill");
    run(&test, format!("load {url} {dump} --drill")).success();
    test.kill_node(0);
    test.start_node(0);

    let mount = Mount::of(&test, "drill", &["--follow-promotion"]);
    assert!(fs::read(mount.join("kept")).unwrap() == noise(100_000, 1));
    let rejected = fs::remove_file(mount.join("kept")).unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::ReadOnlyFilesystem);
    mount.unmount();
    run(&test, format!("fsck {url} --level data")).success();
    for line in [
        format!("gc {url} --delete"),
        format!("compact {url}"),
        format!("fsck {url} --repair"),
        format!("mirror promote {url} --force --i-know-the-source-is-dead"),
        format!("mirror bucket {url} --storage file --bucket {bucket}/replica"),
        format!("mirror reload {url}"),
    ] {
        run(&test, line).failure(1, "drill copy");
    }
    run(&test, format!("config {url} --bucket {bucket}/moved")).failure(1, "does not own");
    run(
        &test,
        format!("format {}/vol --bucket {bucket} --force", test.url()),
    )
    .failure(1, "uses as `drill`");

    run(&test, format!("config {url} --bucket {bucket}/../bucket")).failure(1, "drill copy");

    // Commands of earlier releases do not know drill copies, so the nodes must reject them.
    let promoted = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let token = Token::list_from_file(&test.token_file).unwrap().remove(0);
        let nodes = meta_client::Cluster::new(
            vec![test.nodes[0].address()],
            token,
            ClusterOptions::default(),
        );
        let volume = "drill".to_owned();
        nodes
            .promote_mirror(PromoteMirrorRequest {
                volume,
                ..Default::default()
            })
            .await
    });
    assert!(promoted.unwrap_err().to_string().contains("drill copy"));

    run(&test, format!("destroy {url} --yes --force")).success();
    run(&test, format!("load {url} {dump} --drill")).success();
    assert!(production.objects() == before);
}

#[test]
#[ignore = "needs root and FUSE"]
fn load_takes_neither_a_rejected_token_nor_a_timeout_for_a_dead_cluster() {
    let mut production = Production::start();
    let (test, before) = (one_node(), production.objects());
    let url = test.volume_url("vol");
    let load = format!("load {url} {}", production.dump);
    production.cluster.format_file("other", &[]);
    let foreign = token(&test, "own", &["--for", "admin"]);
    let blind = token(&production.cluster, "blind", &["other"]);
    for file in [foreign, blind] {
        let line = format!(
            "{load} --i-know-the-source-is-dead --source-token-file {}",
            file.display()
        );
        run(&test, line).failure(1, "cannot tell");
    }
    fs::remove_dir_all(format!("{}/other", production.bucket)).unwrap();
    let _silent = partition(&mut production.cluster, 0);
    run(&test, &load).failure(1, "cannot tell");
    assert!(production.objects() == before);

    run(&test, format!("{load} --i-know-the-source-is-dead")).success();
    let mount = test.mount("vol");
    store(&mount.join("new"));
    mount.unmount();
    run(&test, format!("destroy {url} --yes")).success();
    assert!(production.objects().values().all(Option::is_none));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_volume_taken_from_a_stopped_cluster_keeps_its_objects_until_that_is_confirmed() {
    let mut production = Production::start();
    let test = one_node();
    let url = test.volume_url("vol");
    let load = format!("load {url} {}", production.dump);
    production.cluster.stop_node(0);
    assert!(run(&test, &load).success().err.contains("--drill"));
    let before = production.objects();
    let third = one_node();
    run(
        &third,
        format!("load {}/vol {}", third.url(), production.dump),
    )
    .failure(1, "continued");
    run(&test, format!("gc {url} --delete")).success();
    run(&test, format!("destroy {url} --yes")).failure(1, "may still need");
    production.cluster.start_node(0);
    run(&test, format!("gc {url} --delete")).failure(1, "may still need");
    run(&test, format!("destroy {url} --yes --force")).success();

    // The former cluster has lost the prefix, too.
    let Production {
        cluster,
        url: former,
        bucket,
        ..
    } = &production;
    for line in [
        format!("gc {former} --delete"),
        format!("fsck {former} --repair"),
        format!("config {former} --bucket {bucket}/moved"),
    ] {
        run(cluster, line).failure(1, "another cluster has continued");
    }
    run(cluster, format!("destroy {former} --yes")).success();
    assert!(production.objects() == before);

    run(&test, &load).success();
    run(
        &test,
        format!("gc {url} --delete --i-know-the-source-is-dead"),
    )
    .success();
    run(&test, format!("destroy {url} --yes")).success();
    assert!(production.objects().values().all(Option::is_none));
}

#[test]
fn recover_stops_at_a_silent_member_and_at_a_volume_that_continued_elsewhere() {
    let mut cluster = Cluster::start();
    cluster.format_file("vol", &[]);
    cluster.assert_replicas_equal("vol");
    cluster.stop_node(0);
    cluster.kill_node(1);
    let _silent = partition(&mut cluster, 2);
    let recover = format!(
        "raft recover --from-node {}",
        cluster.nodes[0].data_dir.display()
    );
    run(&cluster, &recover).failure(1, "node 3 is unreachable");
    let recover = recover + " --i-know-the-others-are-dead";
    let epoch = cluster.directory.join("bucket/vol/.heliofs-epoch");
    fs::write(&epoch, r#"{"format":1,"epoch":1}"#).unwrap();
    run(&cluster, &recover).failure(1, "has continued vol");
    fs::remove_file(epoch).unwrap();
    run(&cluster, &recover).success();
}
