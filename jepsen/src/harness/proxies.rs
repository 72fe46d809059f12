//! The site's proxy group, which has writeback enabled.

use std::fs;
use std::path::{Path, PathBuf};

use super::hosts::PROXIES;
use super::probe::{eventually, fetch};
use super::secrets::{curl, words};
use super::site::{Site, VOLUME};
use super::tokens::Role;
use crate::HELIOFS;
use crate::support::{Process, Proxy, find_metric};

/// Of every proxy, on its own host.
const PORT: u16 = 7880;

pub(crate) fn start_group(site: &Site) -> Vec<Proxy> {
    let addresses: Vec<_> = (0..PROXIES).map(|it| address(site, it)).collect();
    for words in [
        format!(
            "create proxy-group --code near --addresses {}",
            addresses.join(",")
        ),
        format!("create volume-proxy-group --volume {VOLUME} --proxy-group near --writeback"),
    ] {
        site.cluster.admin(&words).success();
    }
    (0..PROXIES).map(|it| start(site, it)).collect()
}

fn address(site: &Site, member: usize) -> String {
    format!("{}:{PORT}", site.hosts.proxy(member).address())
}

pub(crate) fn folder(site: &Site, member: usize) -> PathBuf {
    site.cluster.directory.join(format!("proxy-{member}"))
}

/// The writeback delay ensures that the proxy always has something left to upload.
pub(crate) fn start(site: &Site, member: usize) -> Proxy {
    let (address, folder) = (address(site, member), folder(site, member));
    let line = format!(
        "proxy {} --bind-addr {address} --disk-folder {} --disk-quota 1G --writeback-delay 1s \
         --token-file {} {}",
        site.client_url(),
        folder.display(),
        site.secrets
            .token_file(Role::Proxy, &site.cluster)
            .display(),
        site.secrets.server_flags(&site.hosts.clients),
    );
    let (name, log) = (format!("proxy {member}"), folder.with_extension("log"));
    let process = site.hosts.proxy(member).runs(|| {
        Process::start(&name, &log, Path::new(HELIOFS), |command| {
            command.args(words(&line));
        })
    });
    let proxy = Proxy { address, process };
    expect_ok(site, &proxy, "healthz");
    proxy
}

/// Waits until a health endpoint reports success.
pub(crate) fn expect_ok(site: &Site, proxy: &Proxy, endpoint: &str) {
    let target = format!("{}/{endpoint}", proxy.address);
    eventually(&target, || {
        fetch(&mut curl(site.secrets.ca().as_deref(), &target))
    });
}

/// The sum of a metric over the group.
pub(crate) fn metric(site: &Site, name: &str) -> u64 {
    let token = fs::read_to_string(site.secrets.token_file(Role::Proxy, &site.cluster));
    let header = format!(
        "authorization: Bearer {}",
        token.expect("it was issued").trim()
    );
    let values = site.proxies.iter().map(|proxy| {
        let target = format!("{}/metrics", proxy.address);
        let mut request = curl(site.secrets.ca().as_deref(), &target);
        request.args(["-H", &header]);
        find_metric(&eventually(&target, || fetch(&mut request)), name)
    });
    values.sum()
}
