//! A restore drill yields a complete copy and never changes the bucket, although its credentials
//! would allow that.

use std::sync::mpsc;

use rand::RngExt;
use rand::rngs::StdRng;

use super::halfway;
use super::samples::Samples;
use crate::harness::secrets::must;
use crate::harness::site::{Site, VOLUME};
use crate::support::Lan;

pub(super) fn run(site: &mut Site, random: &mut StdRng) {
    let samples = Samples::store(site, random);
    let live = site.cluster.volume_url(VOLUME);
    // The node, the mount and the commands share a host, so the relay knows their requests.
    let lan = Lan::routed(1);
    let host = lan.host(0);
    let (address, (record, requests)) = (host.address(), mpsc::channel());
    site.bucket.hold_answer(move |sender, request| {
        if sender == address {
            // Nobody listens once the drill is over.
            record
                .send((request.method.clone(), request.target.clone()))
                .ok();
        }
        false
    });
    let cluster = site.secrets.start_cluster(&lan, |_| None, "");
    let (copy, dump) = (
        cluster.volume_url(VOLUME),
        cluster.directory.join("dump.json"),
    );
    let dump = dump.display();
    must(&site.cluster, &format!("dump {live} {dump} --hold drill"));
    samples.overwrite(site);
    if random.random() {
        lan.cut_from(&site.hosts.nodes);
    }
    let credentials = site.secrets.bucket.writer_flags();
    host.runs(|| {
        must(
            &cluster,
            &format!("load {copy} {dump} --drill {credentials}"),
        )
    });
    expect_only_reads(&requests);
    halfway(site, random);

    host.runs(|| {
        site.secrets
            .fsck(&cluster, "data")
            .expect("checking the restored copy");
        let mount = site
            .secrets
            .mount(&copy, &cluster.token_file, "--cache-size 0");
        let restored = mount.join("work").join(&samples.directory);
        samples
            .compare(&restored)
            .expect("reading the restored copy");
        mount.unmount();
        must(&cluster, &format!("destroy {copy} --yes"));
    });
    let reads = expect_only_reads(&requests);
    assert!(reads > 0, "the relay saw no request of the drill");
    must(&site.cluster, &format!("mirror delete {live} drill"));
    site.secrets
        .fsck(&site.cluster, "exists")
        .expect("checking the live volume");
}

/// Checks the method of each request since the last call, and returns their number.
fn expect_only_reads(requests: &mpsc::Receiver<(String, String)>) -> usize {
    let (reads, writes): (Vec<_>, Vec<_>) = requests
        .try_iter()
        .partition(|(method, _)| method == "GET" || method == "HEAD");
    assert_eq!(writes.first(), None, "the drill changed the bucket");
    reads.len()
}
