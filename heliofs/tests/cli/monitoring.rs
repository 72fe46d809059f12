//! The alert rules fire, and real processes export the metrics that the rules depend on.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::mirror::rot::{flip, with_marker};
use crate::support::cluster::run;
use crate::support::health::{Monitor, tls_flags};
use crate::support::mirror::{Regions, VOLUME, catch_up, mirror_of};
use crate::support::token::{keep, token};
use crate::support::{Cluster, Mount, Proxy, noise, scratch, tools, wait_for};

const RULES: &str = "packaging/monitoring/alerts.yml";
const DASHBOARD: &str = "packaging/monitoring/dashboard.json";
const RULE_TESTS: &str = "heliofs/tests/cli/monitoring/alerts.test.yml";
const GUIDE: &str = "docs/guide/monitoring.md";

const STALLED: &str = "heliofs_meta_mirror_stalled_bool{volume=\"photos\"}";
const COMPLETED: &str = "heliofs_meta_mirror_verify_completed_timestamp_seconds";
const DIFFERING: &str = "heliofs_meta_mirror_verify_differing_records";
const FAILED: &str = "heliofs_meta_mirror_verify_failed_bool";
const OFTEN: [&str; 2] = ["--mirror-verify-interval", "1s"];
const WITHIN: Duration = Duration::from_secs(60);

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file)
}

fn read(file: &str) -> String {
    fs::read_to_string(path(file)).unwrap()
}

fn names<'t>(text: &'t str, prefix: &str) -> BTreeSet<&'t str> {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
    words.filter(|word| word.starts_with(prefix)).collect()
}

fn now() -> f64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    elapsed.unwrap().as_secs_f64()
}

#[test]
#[ignore = "needs promtool"]
fn every_alert_fires_and_is_documented() {
    let (rules, tests, guide) = (read(RULES), read(RULE_TESTS), read(GUIDE));
    let alerts = names(&rules, "Heliofs");
    assert_eq!(alerts.len(), rules.matches("- alert:").count());
    assert_eq!(alerts, names(&guide, "Heliofs"));
    for alert in alerts {
        let fires = format!("alertname=\"{alert}\", alertstate=\"firing\"");
        assert!(tests.contains(&fires), "{RULE_TESTS} lacks {alert}");
    }
    // `scripts/setup test` unpacks it unless the machine has one.
    let unpacked = Some(tools().join("promtool/usr/bin/promtool")).filter(|it| it.exists());
    let mut promtool = Command::new(unpacked.unwrap_or_else(|| "promtool".into()));
    run(promtool.args(["test", "rules"]).arg(path(RULE_TESTS))).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_rules_the_dashboard_and_the_guide_name_only_metrics_that_exist() {
    let files = scratch();
    let tls = tls_flags(files.path(), "127.0.0.1");
    let tls = tls.each_ref().map(String::as_str);
    let [source, mirror, mount] = [(); 3].map(|()| Monitor::on_free_port());
    let flags = [&source, &mirror].map(|it| [&tls[..], &it.flags()].concat());
    let regions = Regions::with_flags(1, &flags[0], &flags[1]);
    regions.give_bucket(&[]).success();
    let (cluster, url) = (&regions.source, regions.source.volume_url(VOLUME));
    cluster.run(&["config", &url, "--inodes", "1000"]).success();
    cluster.run(&["backup", "create", &url]).success();
    token(cluster, "brief", &[VOLUME, "--expires", "1d"]);
    let mounted = Mount::of(cluster, VOLUME, &mount.flags());
    fs::write(mounted.join("file"), b"x").unwrap();
    fs::File::open(mounted.join("file"))
        .unwrap()
        .sync_all()
        .unwrap();
    let proxy = Proxy::of(cluster, VOLUME, &files.path().join("proxy"), &tls);

    source.wait_until("heliofs_meta_healthy_bool", |_| true);
    let served = [source, mirror, mount, Monitor(proxy.address.clone())].map(|it| it.text());
    let samples = served.iter().flat_map(|text| text.lines());
    let samples = samples.filter(|line| !line.starts_with('#'));
    let known: BTreeSet<_> = samples.flat_map(|line| names(line, "heliofs_")).collect();
    for file in [RULES, DASHBOARD, GUIDE] {
        let text = read(file);
        let used = names(&text, "heliofs_");
        assert!(used.len() > 5, "{file} uses only {used:?}");
        let unknown: Vec<_> = used.difference(&known).collect();
        assert!(unknown.is_empty(), "{file} uses {unknown:?}");
    }
    serde_json::from_str::<serde_json::Value>(&read(DASHBOARD)).unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_leader_reports_the_fullest_quotas_and_when_tokens_expire() {
    let monitor = Monitor::on_free_port();
    let cluster = Cluster::with_dirs(1, |_, _| None, &monitor.flags());
    cluster.format_file(VOLUME, &["--capacity", "4M"]);
    let mount = cluster.mount(VOLUME);
    for (name, limit) in [("tight", "2M"), ("roomy", "1G")] {
        let directory = mount.join(name);
        fs::create_dir(&directory).unwrap();
        let set = [
            "quota",
            "set",
            directory.to_str().unwrap(),
            "--capacity",
            limit,
        ];
        cluster.run(&set).success();
    }
    fs::write(mount.join("tight/file"), noise(1 << 20, 1)).unwrap();
    mount.unmount();
    for (kind, used) in [("directory", 0.5), ("volume", 0.25)] {
        let series = format!("heliofs_meta_quota_used_ratio{{kind=\"{kind}\",resource=\"bytes\"");
        monitor.wait_for_value(&series, used);
    }

    let (expiry, before) = ("heliofs_meta_token_expiry_timestamp_seconds", now());
    token(&cluster, "lasting", &[VOLUME]);
    token(&cluster, "brief", &[VOLUME, "--expires", "1h"]);
    let expires = monitor.value(&format!("{expiry}{{token=\"brief\"}}"));
    assert!((before.floor()..=now()).contains(&(expires.unwrap() - 3600.0)));
    cluster.admin("delete token brief").success();
    assert_eq!(monitor.value(expiry), None);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_reports_its_copy_backlog_and_that_it_has_stalled() {
    let (monitor, pending) = (
        Monitor::on_free_port(),
        "heliofs_meta_copy_pending_segments",
    );
    let mut regions = Regions::with_flags(1, &[], &monitor.flags());
    regions.give_bucket(&[]).success();
    let mount = regions.source.mount(VOLUME);
    fs::write(mount.join("file"), noise(1 << 20, 1)).unwrap();
    mount.unmount();
    monitor.wait_until(pending, |count| count > 0.0);
    regions.worker(&[]).success();
    monitor.wait_for_value(pending, 0.0);
    monitor.wait_until("heliofs_meta_copied_segments_total", |count| count > 0.0);

    monitor.wait_for_value(STALLED, 0.0);
    regions.source.kill_node(0);
    monitor.wait_for_value(STALLED, 1.0);
    regions.source.start_node(0);
    monitor.wait_for_value(STALLED, 0.0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_with_a_replication_token_finds_a_differing_record_by_itself() {
    let (files, monitor) = (scratch(), Monitor::on_free_port());
    let tls = tls_flags(files.path(), "127.0.0.1");
    let tls = tls.each_ref().map(String::as_str);
    let mut source = Cluster::with_dirs(1, |_, _| None, &tls);
    with_marker(&source, VOLUME).0.unmount();
    let (url, file) = (source.volume_url(VOLUME), files.path().join("token"));
    keep(&file, "a-token-that-the-source-rejects");
    let follows = [
        "--mirror-of",
        &url,
        "--mirror-token-file",
        file.to_str().unwrap(),
    ];
    let flags = [&tls[..], &follows, &monitor.flags(), &OFTEN].concat();
    let mut mirror = Cluster::with_dirs(1, |_, _| None, &flags);
    // The volume does not exist at the mirror yet.
    monitor.wait_for_value(STALLED, 1.0);
    let replication = token(&source, "mirror", &[VOLUME, "--for", "replication"]);
    keep(&file, &fs::read_to_string(replication).unwrap());
    let first = monitor.wait_until(COMPLETED, |at| at > 0.0);
    monitor.wait_until(COMPLETED, |at| at > first);
    assert_eq!(monitor.value(DIFFERING), Some(0.0));

    mirror.stop_node(0);
    flip(&mirror.nodes[0]);
    mirror.start_node(0);
    monitor.wait_for_value(DIFFERING, 1.0);

    // Neither a restart nor a failed attempt clears the difference.
    source.kill_node(0);
    mirror.stop_node(0);
    mirror.start_node(0);
    monitor.wait_for_value(FAILED, 1.0);
    assert_eq!(monitor.value(DIFFERING), Some(1.0));

    source.start_node(0);
    mirror
        .run(&["mirror", "reload", &mirror.volume_url(VOLUME)])
        .success();
    monitor.wait_for_value(DIFFERING, 0.0);
    monitor.wait_until(COMPLETED, |at| at > 0.0);
    assert_eq!(monitor.value(DIFFERING), Some(0.0));
}

#[test]
fn after_a_promotion_a_mirror_is_compared_with_the_new_source() {
    let [promoted, third] = [(); 2].map(|()| Monitor::on_free_port());
    let mut regions = Regions::with_flags(1, &[], &[promoted.flags(), OFTEN].concat());
    let flags = [third.flags(), OFTEN].concat();
    let other = mirror_of(&regions.source, &regions.source.url(), 1, &flags);
    catch_up(&regions.source, &other, VOLUME);
    promoted.wait_until(COMPLETED, |at| at > 0.0);
    regions
        .mirror
        .run(&["mirror", "promote", &regions.mirror_url()])
        .success();
    catch_up(&regions.mirror, &other, VOLUME);
    regions.source.kill_node(0);

    let killed = now();
    third.wait_until(COMPLETED, |at| at > killed + 1.0);
    assert_eq!(third.value(DIFFERING), Some(0.0));
    wait_for("the end of the promoted mirror's series", WITHIN, || {
        let left = promoted.value(COMPLETED).or(promoted.value(STALLED));
        left.is_none().then_some(())
    });
}
