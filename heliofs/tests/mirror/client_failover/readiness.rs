//! Readiness fails while a service cannot serve, and recovers without a restart.

use std::fs;
use std::path::Path;

use super::deployment::{Deployment, eventually, url};
use crate::support::Outage;
use crate::support::mirror::VOLUME;
use crate::support::odd_s3::{Habit, OddS3};
use crate::support::token::token;

#[test]
fn gateways_and_proxies_are_unready_without_their_bucket_token_or_cluster() {
    crate::support::always_upload();
    let mut site = Deployment::start();
    let (gateway, proxy) = (site.gateway(&url(&site.a), &[]), site.proxy(&url(&site.a)));
    let fail = |reason: &str| {
        gateway.wait_until_unready(reason);
        proxy.wait_until_unready(reason);
        assert_eq!(gateway.request("healthz", &[]).0, 200);
        assert_eq!(proxy.request("healthz", &[]).0, 200);
    };
    let recover = || {
        gateway.wait_until_ready();
        proxy.wait_until_ready();
        eventually("an upload", || gateway.put("docs/key", "data") == 200);
    };
    gateway.make_bucket();

    let outage = Outage::begin(&Path::new(&site.file("bucket-a")).join(VOLUME));
    fail("bucket");
    outage.end();
    recover();

    site.a.admin("delete token client").success();
    fail("rejects the token");
    fs::rename(token(&site.a, "next", &[VOLUME]), &site.token).unwrap();
    recover();

    site.a.kill_node(0);
    fail("no quorum");
    site.a.start_node(0);
    recover();
}

#[test]
fn a_gateway_is_unready_while_its_bucket_rejects_writes() {
    crate::support::always_upload();
    let s3 = OddS3::start(&[]);
    let site = Deployment::with_bucket(Some(&s3.url("b")));
    let gateway = site.gateway(&url(&site.a), &["-o", "io-timeout=3s"]);
    gateway.make_bucket();
    s3.set(&[Habit::ReadOnly("first".to_owned())]);
    assert_eq!(gateway.put("docs/key", "data"), 503);
    gateway.wait_until_unready("writes");
    // It must recover without traffic, because a load balancer sends none.
    s3.set(&[]);
    gateway.wait_until_ready();
}
