//! Generates `docs/reference/metrics.md` from what one process of each kind exports.

#[path = "../../cli/src/reference/pages.rs"]
mod pages;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::pages::{assert_current, escape, names_in_source, table};
use crate::gateway::served::Gateway;
use crate::support::health::{Monitor, tls_flags};
use crate::support::mirror::{Regions, VOLUME};
use crate::support::token::token;
use crate::support::{Mount, Process, Proxy, scratch, wait_for};

const INTRODUCTION: &str = "\
# Metrics

This page lists every Prometheus metric that heliofs exports. \
[Monitoring](../guide/monitoring.md) describes how to scrape them and which alerts use them.

A metric appears only while it applies. For example, TLS metrics need TLS, `heliofs_mirror_copy_*` \
needs a mirror with a replica bucket, and only a cluster's leader reports on quotas, access tokens \
and the progress of mirrors. A histogram has the usual `_bucket`, `_sum` and `_count` series.
";

/// The title of each area, which is the second word of a metric's name.
const AREAS: [(&str, &str); 9] = [
    ("meta", "Metadata cluster"),
    ("client", "Client health"),
    ("fuse", "File system"),
    ("blockstore", "Buckets and caches"),
    ("group", "Use of proxy groups"),
    ("proxy", "Proxies"),
    ("gateway", "Gateways"),
    ("mirror", "Copying into a replica bucket"),
    ("tls", "TLS"),
];

#[derive(Default)]
struct Metric {
    kind: String,
    help: String,
    labels: BTreeSet<String>,
    exporters: BTreeSet<&'static str>,
}

/// Adds one scrape, in Prometheus' text format, to `metrics`.
fn add(metrics: &mut BTreeMap<String, Metric>, exporter: &'static str, scrape: &str) {
    for family in scrape.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let metric = metrics.entry(name.to_owned()).or_default();
        metric.help = help[..1].to_uppercase() + &help[1..];
        metric.kind = lines.next().unwrap().rsplit(' ').next().unwrap().to_owned();
        metric.exporters.insert(exporter);
        let labels = lines.filter_map(|line| Some(line.split_once('{')?.1));
        let pairs = labels.flat_map(|labels| labels.split("\","));
        let names = pairs.map(|pair| pair.split_once('=').unwrap().0.to_owned());
        metric.labels.extend(names.filter(|name| name != "le"));
    }
}

/// Starts one process of each kind, and puts it in a state in which all its metrics have samples.
fn scrape_all() -> BTreeMap<String, Metric> {
    let files = scratch();
    let tls = tls_flags(files.path(), "127.0.0.1");
    let tls = tls.each_ref().map(String::as_str);
    let ca = &tls[..2];
    let [source, mirror, mount, gateway, worker] = [(); 5].map(|()| Monitor::on_free_port());
    let flags = [&source, &mirror].map(|it| [&tls[..], &it.flags()].concat());
    let regions = Regions::with_flags(1, &flags[0], &flags[1]);
    regions.give_bucket(&[]).success();
    let url = regions.source.volume_url(VOLUME);
    let limit = ["config", &url, "--inodes", "1000"];
    regions.source.run(&limit).success();
    regions.source.run(&["backup", "create", &url]).success();
    token(&regions.source, "brief", &[VOLUME, "--expires", "1d"]);

    // Clients of a mirror export all that clients of a source do, and the copy metrics besides.
    let cluster = &regions.mirror;
    let flags = [ca, &mount.flags(), &["--no-proxy-group"]].concat();
    let _mount = Mount::of(cluster, VOLUME, &flags);
    let options = format!("metrics={},no-proxy-group", gateway.0);
    let served = Gateway::of(cluster, VOLUME, &[ca, &["-o", &options]].concat());
    assert_eq!(served.ask("GET", "", &[]).0, 200);
    let proxy = Proxy::of(cluster, VOLUME, &files.path().join("proxy"), &tls);
    let log = files.path().join("worker.log");
    let _worker = Process::start("the worker", &log, crate::HELIOFS.as_ref(), |command| {
        command.args(["mirror", "worker", &regions.mirror_url()]);
        command.args(ca).args(worker.flags());
        command.arg("--token-file").arg(&cluster.token_file);
    });

    source.wait_until("heliofs_meta_healthy_bool", |_| true);
    // Each process is scraped once it has the metric that it exports last.
    let mut metrics = BTreeMap::new();
    for (exporter, monitor, last) in [
        ("node", source, "meta_quota_used_ratio"),
        ("node", mirror, "meta_mirror_verify_due_timestamp_seconds"),
        ("mount", mount, "client_ready"),
        ("gateway", gateway, "gateway_request_seconds"),
        (
            "proxy",
            Monitor(proxy.address.clone()),
            "proxy_writeback_bool",
        ),
        ("worker", worker, "client_ready"),
    ] {
        let last = format!("heliofs_{last}");
        let what = format!("{last} of the {exporter}");
        let scrape = wait_for(&what, Duration::from_secs(60), || {
            Some(monitor.text()).filter(|text| text.contains(&last))
        });
        add(&mut metrics, exporter, &scrape);
    }
    metrics
}

/// A metric with labels is left out of a scrape until it has a sample, so the page could silently
/// lack it. This looks for the names in the source instead. A name that ends in `_` is a prefix.
fn assert_complete(metrics: &BTreeMap<String, Metric>) {
    let mut named =
        names_in_source(|_, word| word.starts_with("heliofs_") && word.matches('_').count() > 1);
    assert!(named.contains_key("heliofs_meta_commands_total"));
    named.retain(|name, _| {
        !metrics.keys().any(|known| {
            matches!(name.strip_prefix(known), Some("" | "_sum" | "_count"))
                || (name.ends_with('_') && known.starts_with(name))
        })
    });
    assert!(
        named.is_empty(),
        "no process exported these; give them a sample in `scrape_all`: {named:#?}"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_page_of_metrics_is_current() {
    let mut metrics = scrape_all();
    assert_complete(&metrics);
    let mut page = INTRODUCTION.to_owned();
    for (area, title) in AREAS {
        let prefix = format!("heliofs_{area}_");
        let of_area = metrics.extract_if(.., |name, _| name.starts_with(&prefix));
        let rows = of_area.map(|(name, metric)| {
            let labels = Vec::from_iter(metric.labels.iter().map(|label| format!("`{label}`")));
            [
                format!("`{name}`"),
                metric.kind,
                labels.join(", "),
                Vec::from_iter(metric.exporters).join(", "),
                escape(&metric.help),
            ]
        });
        page += &format!("\n## {title}\n");
        page += &table(
            ["Metric", "Type", "Labels", "Exported by", "Description"],
            rows,
        );
    }
    let left = Vec::from_iter(metrics.keys());
    assert!(left.is_empty(), "`AREAS` has no title for {left:?}");
    assert_current("metrics.md", &page);
}
