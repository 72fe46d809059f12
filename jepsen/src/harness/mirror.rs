//! Another region: nodes that follow the site's, and a mount, each on a host of its own. The first
//! mirror takes over at the end of a run.

use std::path::Path;
use std::time::Duration;

use super::hosts::Hosts;
use super::metrics::METRICS_PORT;
use super::profile::Feature;
use super::secrets::operate;
use super::site::{Site, VOLUME};
use super::tokens::Role;
use super::volume::fence_flags;
use crate::HELIOFS;
use crate::support::mirror::{catch_up, give_s3_bucket, mirror_status, token};
use crate::support::{Cluster, Lan, Mount, Process, wait_for};

/// The name and node count of each mirror. No nemesis kills nodes of the second one.
const REGIONS: [(&str, usize); 2] = [("mirror", 3), ("second-mirror", 1)];

/// Dropped in this order.
pub(crate) struct Mirror {
    pub(crate) name: &'static str,
    pub(crate) mount: Mount,
    /// Fills the replica bucket if the mount cannot, because its token is read-only.
    _worker: Option<Process>,
    pub(crate) cluster: Cluster,
    pub(crate) nodes: Lan,
    /// The host of the mount and the worker.
    clients: Lan,
    /// Otherwise it reads the source's.
    has_bucket: bool,
}

impl Mirror {
    /// Starts mirror 0 or 1. That bit of the seed decides whether it has a replica bucket.
    pub(crate) fn of(site: &Site, number: usize, seed: u64) -> Self {
        let ((name, nodes), secrets) = (REGIONS[number], &site.secrets);
        let (nodes, clients) = (Lan::routed(nodes), Lan::routed(1));
        let flags = format!(
            "--mirror-of {} --mirror-token-file {} --metrics 0.0.0.0:{METRICS_PORT}",
            site.cluster.url(),
            secrets
                .token_file(Role::Replication, &site.cluster)
                .display(),
        );
        let cluster = secrets.start_cluster(&nodes, |_| None, &flags);
        catch_up(&site.cluster, &cluster, VOLUME);
        if let Some(tokens) = &secrets.tokens {
            tokens.register(&cluster);
        }
        let has_bucket = (seed >> number) % 2 == 1;
        if has_bucket {
            let bucket = format!("{}/{name}", site.bucket.url());
            give_s3_bucket(&cluster, VOLUME, &site.s3, &bucket);
        }
        let (url, token) = (
            cluster.volume_url(VOLUME),
            secrets.token_file(Role::Reader, &cluster),
        );
        let mount = clients
            .host(0)
            .runs(|| secrets.mount(&url, &token, "--cache-size 0"));
        let worker = (has_bucket && secrets.tokens.is_some()).then(|| {
            let url = match site.may_fail_over && number == 0 {
                true => format!("{},{url}", site.cluster.volume_url(VOLUME)),
                false => url,
            };
            clients.host(0).runs(|| start_worker(site, &cluster, &url))
        });
        Self {
            name,
            mount,
            _worker: worker,
            cluster,
            nodes,
            clients,
            has_bucket,
        }
    }

    /// From now on nothing gets from one region to the other. Both reach the S3 server.
    pub(crate) fn cut_from(&self, source: &Hosts) {
        for ours in [&self.nodes, &self.clients] {
            ours.cut_from(&source.nodes);
            ours.cut_from(&source.clients);
        }
    }

    pub(crate) fn heal(&self) {
        self.nodes.heal();
        self.clients.heal();
    }

    /// However far it is behind, the source keeps what it names. A bucket of its own may lack some of that still.
    pub(crate) fn expect_its_objects(&self, site: &Site) {
        if !self.has_bucket {
            let checked = site.secrets.fsck(&self.cluster, "exists");
            checked.unwrap_or_else(|why| panic!("at the mirror: {why}"));
        }
    }

    /// All its nodes have the source's records, and its bucket is complete.
    pub(crate) fn examine(&self, site: &Site) -> Result<(), String> {
        let (source, here) = (&site.cluster, self.cluster.volume_url(VOLUME));
        let position = token(source, VOLUME);
        operate(
            &self.cluster,
            &format!("mirror wait {here} {position} --data --timeout 90s"),
        )?;
        let verify = format!(
            "mirror verify {here} --source {} {}",
            source.url(),
            source_token(site)
        );
        operate(&self.cluster, &verify)?;
        self.cluster
            .compare_replicas(VOLUME, Duration::from_secs(60))
    }

    /// It keeps all data when it is promoted by force, whatever the partitioned source does next.
    pub(crate) fn take_over(&self, site: &Site) -> Result<(), String> {
        let (here, there) = (
            self.cluster.volume_url(VOLUME),
            site.cluster.volume_url(VOLUME),
        );
        self.cut_from(&site.hosts);
        (0..site.nodes()).for_each(|host| site.hosts.nodes.mute(host));
        // A replication token does not give the mirror the credentials that a source needs.
        let mut flags =
            fence_flags(site).unwrap_or_else(|| "--i-know-the-source-is-dead".to_owned());
        if !self.has_bucket && site.features.has(Feature::ReadOnlyCredentials) {
            flags = format!("{flags} {}", site.secrets.bucket.writer_flags());
        }
        operate(
            &self.cluster,
            &format!(
                "mirror promote {here} --force {flags} {}",
                source_token(site)
            ),
        )?;
        site.hosts.nodes.heal();
        if site.fence_store.is_some() {
            if operate(&site.cluster, &format!("rmr {there} /work")).is_ok() {
                return Err("the former source accepts changes despite the fence store".to_owned());
            }
        } else if !self.has_bucket
            && let Err(why) = delete_everything(site)
            && !has_stepped_down(&site.cluster)
        {
            return Err(why);
        }
        site.secrets.fsck(&self.cluster, "data")
    }
}

fn start_worker(site: &Site, mirror: &Cluster, url: &str) -> Process {
    let log = mirror.directory.join("worker.log");
    Process::start("worker", &log, Path::new(HELIOFS), |command| {
        command
            .args(["mirror", "worker", url, "--token-file"])
            .arg(site.secrets.token_file(Role::Writer, mirror))
            .envs(site.secrets.ca().map(|ca| ("HELIOFS_TLS_CA", ca)));
    })
}

fn source_token(site: &Site) -> String {
    let file = site.secrets.token_file(Role::Replication, &site.cluster);
    format!("--source-token-file {}", file.display())
}

/// A former source becomes read-only at any moment, once it finds a later epoch in the bucket.
fn has_stepped_down(source: &Cluster) -> bool {
    mirror_status(source, VOLUME).is_some_and(|status| status["doing"] == "handed-over")
}

/// Removes all slots and files at the former source, and lets a mount try to delete their objects.
fn delete_everything(site: &Site) -> Result<(), String> {
    let (source, url) = (&site.cluster, site.cluster.volume_url(VOLUME));
    let slots = operate(source, &format!("mirror list {url} --json"))?.json();
    for slot in slots.as_array().into_iter().flatten() {
        let name = slot["mirror"].as_str().unwrap_or_default();
        operate(source, &format!("mirror delete {url} {name}"))?;
    }
    if site.features.has(Feature::Trash) {
        operate(source, &format!("config {url} --trash-days 0"))?;
    }
    operate(source, &format!("rmr {url} /work"))?;
    let unaware = site
        .hosts
        .mount(0)
        .runs(|| site.secrets.mount(&url, &source.token_file, ""));
    // After a clock was ahead, nothing is deleted until that time has come.
    let changed = unaware.path.metadata().and_then(|root| root.modified());
    let is_early = changed.is_ok_and(|time| time.elapsed().is_err());
    wait_for(
        "the former source's deletions",
        Duration::from_secs(60),
        || {
            let volume = source.volume(VOLUME);
            let has_deleted = volume["segments"] == 0 && volume["deletions_waiting"] == 0;
            let has_noticed =
                unaware.process.log().contains("nothing is deleted") || has_stepped_down(source);
            (is_early || has_deleted || has_noticed).then_some(())
        },
    );
    Ok(())
}
