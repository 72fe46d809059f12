//! Every process picks up new credentials without a restart, and works once the old ones are revoked.

use std::fs;
use std::time::Duration;

use rand::rngs::StdRng;

use crate::harness::metrics::METRICS_PORT;
use crate::harness::nemesis::endure;
use crate::harness::probe::{eventually, expect_service, fetch};
use crate::harness::secrets::{
    BucketCredentials, curl, must, operate, random_secret, signed_curl, write_secret,
};
use crate::harness::site::{Site, VOLUME};
use crate::support::s3::Credentials;

/// The manual tells operators to keep old credentials valid for this long.
const OVERLAP: Duration = Duration::from_secs(10);

pub(super) fn run(site: &mut Site, random: &mut StdRng) {
    let new = BucketCredentials::new(&site.features);
    let old = std::mem::replace(&mut site.secrets.bucket, new.clone());
    site.s3.accept(&[&old.0[..], &new.0].concat());
    eventually("using the new bucket credentials", || {
        list_bucket(site, new.writer())
    });
    let url = site.cluster.volume_url(VOLUME);
    must(
        &site.cluster,
        &format!("config {url} {}", site.secrets.bucket_flags()),
    );
    if let Some(certificates) = &mut site.secrets.certificates {
        certificates.add_ca();
    }
    if let Some(tokens) = &mut site.secrets.tokens {
        let mirrors: Vec<_> = site.mirrors.iter().map(|it| &it.cluster).collect();
        tokens.rotate(&site.cluster, &mirrors);
    }
    replace_passphrase(site);
    // The overlap begins after any node fault, because nobody learns of changes without a leader.
    endure(site, random, Duration::ZERO);
    site.cluster.leader();
    std::thread::sleep(OVERLAP);

    site.s3.accept(&new.0);
    for revoked in &old.0 {
        expect_forbidden("the old bucket credentials", || list_bucket(site, revoked));
    }
    revoke_tokens(site);
    revoke_ca(site);
    expect_service(site, random);
    // Running mounts keep the volume's key. Only a new client shows that a region has the settings.
    for mirror in &site.mirrors {
        let cluster = &mirror.cluster;
        let mount = site.secrets.mount(
            &cluster.volume_url(VOLUME),
            &cluster.token_file,
            "--no-bgjob",
        );
        fs::read(mount.join("work/probe-0")).expect("reading through a new mount of a mirror");
        mount.unmount();
    }
}

fn list_bucket(site: &Site, credentials: &Credentials) -> Result<String, String> {
    let url = format!("{}/{VOLUME}?max-keys=1", site.bucket.url());
    let key = format!("{}:{}", credentials.access_key, credentials.secret_key);
    fetch(&mut signed_curl(
        None,
        url.trim_start_matches("http://"),
        &key,
    ))
}

fn expect_forbidden<T>(what: &str, request: impl Fn() -> Result<T, String>) {
    eventually(&format!("revoking {what}"), || match request() {
        Ok(_) => Err("the request is accepted".to_owned()),
        Err(why) if why.contains("error: 403") => Ok(()),
        Err(why) => Err(why),
    });
}

fn replace_passphrase(site: &Site) {
    let Some(file) = &site.secrets.passphrase_file else {
        return;
    };
    let new = file.with_extension("new");
    write_secret(&new, &random_secret());
    let change = format!(
        "config {} {} --new-passphrase-file {}",
        site.cluster.volume_url(VOLUME),
        site.secrets.passphrase_flag(),
        new.display()
    );
    must(&site.cluster, &change);
    eventually("rejecting the old passphrase", || {
        match operate(&site.cluster, &change) {
            Ok(_) => panic!("the old passphrase still opens the volume"),
            Err(why) if why.contains("the passphrase is wrong") => Ok(()),
            Err(why) => Err(why),
        }
    });
    fs::rename(new, file).expect("the local disk works");
}

fn revoke_tokens(site: &Site) {
    let Some(tokens) = &site.secrets.tokens else {
        return;
    };
    site.clusters().for_each(|it| tokens.revoke_previous(it));
    if let Some(gateway) = &site.gateway {
        let outdated = gateway.rotate_key();
        expect_forbidden("the gateway's old key", || outdated.get("probe-gateway"));
    }
}

fn revoke_ca(site: &Site) {
    let Some(certificates) = &site.secrets.certificates else {
        return;
    };
    certificates.replace_certificates();
    let nodes = site.clusters().flat_map(|it| &it.nodes);
    let nodes = nodes.map(|node| format!("{}:{METRICS_PORT}/metrics", node.host));
    let proxies = site.proxies.iter().map(|it| &it.address);
    let others = proxies.chain(site.gateway.iter().map(|it| &it.client.address));
    for target in nodes.chain(others.map(|address| format!("{address}/healthz"))) {
        eventually(&format!("verifying {target} with the new CA"), || {
            fetch(&mut curl(Some(&certificates.newest_ca()), &target))
        });
    }
    certificates.trust_only_newest_ca();
}
