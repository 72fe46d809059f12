//! A planned failover and failback lose nothing, and every process follows without a restart.

use rand::rngs::StdRng;

use super::halfway;
use crate::harness::probe::eventually;
use crate::harness::secrets::{must, operate};
use crate::harness::site::{Site, VOLUME};
use crate::harness::tokens::Role;
use crate::support::Cluster;
use crate::support::mirror::{catch_up, mirror_status};

pub(super) fn run(site: &mut Site, random: &mut StdRng) {
    hand_over(site, &site.cluster, &site.mirrors[0].cluster);
    halfway(site, random);
    hand_over(site, &site.mirrors[0].cluster, &site.cluster);
}

fn hand_over(site: &Site, from: &Cluster, to: &Cluster) {
    let (old, new) = (from.volume_url(VOLUME), to.volume_url(VOLUME));
    let promote = format!(
        "mirror promote {new} --source-token-file {}",
        from.token_file.display()
    );
    catch_up(from, to, VOLUME);
    // A mirror that is still recovering from an earlier fault is not ready to be promoted.
    eventually("a dry run", || operate(to, &format!("{promote} --dry-run")));
    let status = mirror_status(to, VOLUME).expect("the mirror reports its status");
    assert_eq!(status["state"], "following", "after a dry run: {status}");
    must(to, &promote);

    let rejoin = format!(
        "mirror rejoin {old} --of {new} --of-token-file {} --export {} --json",
        site.secrets.token_file(Role::Replication, to).display(),
        from.directory.join("divergent.json").display(),
    );
    let rejoined = must(from, &rejoin).json();
    assert!(
        rejoined["divergent_entries"] == 0 && rejoined["unstored"].is_null(),
        "a planned promotion lost data: {rejoined}"
    );
    for follower in site.clusters().filter(|it| it.url() != to.url()) {
        catch_up(to, follower, VOLUME);
    }
}
