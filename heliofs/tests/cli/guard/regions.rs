//! Three regions, where the cluster that needs a bucket is not the obvious one.

use std::fs;
use std::time::Duration;

use super::{Production, one_node, run};
use crate::support::mirror::{catch_up, give_bucket, mirror_of, wait_for_status};
use crate::support::{Cluster, Ran, wait_for};

/// A mirror of `source`, with a replica bucket of this name if one is given.
fn mirror(source: &Cluster, bucket: Option<&str>) -> Cluster {
    let mirror = mirror_of(source, &source.url(), 1, &[]);
    catch_up(source, &mirror, "vol");
    if let Some(name) = bucket {
        give_bucket(&mirror, "vol", &source.directory.join(name), &[]).success();
    }
    mirror
}

fn at(cluster: &Cluster, command: &str) -> Ran {
    run(cluster, format!("{command} {}/vol", cluster.url()))
}

fn rejoin(old: &Cluster, new: &Cluster) {
    at(old, &format!("mirror rejoin --of {}/vol", new.url())).success();
    wait_for_status(old, "vol", "the change of source", |it| {
        it["doing"] == "following" && it["source"] == new.url()
    });
    catch_up(new, old, "vol");
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_only_copy_of_an_object_survives_two_promotions() {
    let production = Production::start();
    let a = &production.cluster;
    let (b, c) = (mirror(a, Some("b")), mirror(a, Some("c")));
    at(&b, "mirror promote").success();
    let other = a.directory.join("other");
    give_bucket(&b, "vol", &other, &["--force"]).failure(1, "written here");
    assert!(!other.exists());
    rejoin(a, &b);
    rejoin(&c, &b);
    at(&c, "mirror promote").failure(1, "still copying");
    at(&c, "mirror promote --even-if-incomplete").success();
    // Until `a` has switched to the new source, that one's old slot is the reason for the rejection.
    wait_for("the switch", Duration::from_secs(60), || {
        let rejected = at(a, "destroy --yes").failure(1, "");
        rejected.err.contains("not copied").then_some(())
    });
    rejoin(a, &c);
    at(a, "destroy --yes").failure(1, "not copied");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_bucket_that_two_former_sources_share_is_not_emptied_by_one() {
    let production = Production::start();
    let a = &production.cluster;
    let (b, c) = (mirror(a, None), mirror(a, Some("c")));
    at(&b, "mirror promote").success();
    rejoin(&c, &b);
    at(&c, "mirror promote").success();
    at(&c, "mirror worker --once").success();
    rejoin(&b, &c);
    rejoin(a, &c);
    wait_for(
        "the other mirror's address",
        Duration::from_secs(60),
        || {
            let rejected = at(a, "destroy --yes").failure(1, "");
            rejected.err.contains("in this bucket too").then_some(())
        },
    );
    at(a, "destroy --yes --force").success();
    at(&b, "fsck").success();
    fs::remove_file(format!("{}/vol/.heliofs-volume", production.bucket)).unwrap();
    at(&b, "mirror promote").failure(1, "no longer holds");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_promoted_mirror_is_superseded_neither_by_its_peer_nor_by_an_old_dump() {
    let mut production = Production::start();
    let a = &production.cluster;
    let (b, c) = (mirror(a, Some("b")), mirror(a, Some("c")));
    at(&b, "mirror promote").success();
    wait_for_status(&c, "vol", "news of the promotion", |it| {
        it["doing"] == "waiting"
    });
    production.cluster.kill_node(0);
    let test = one_node();
    run(
        &test,
        format!("load {}/vol {}", test.url(), production.dump),
    )
    .failure(1, "continued");
    fs::remove_dir_all(&production.bucket).unwrap();
    at(&c, "mirror promote --force --i-know-the-source-is-dead").failure(1, "already continued");
}
