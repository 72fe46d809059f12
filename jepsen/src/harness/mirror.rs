//! A second region: three nodes that follow the site's, and a mount, each on a host of its own. It takes over at the end of a run.

use std::time::Duration;

use super::hosts::Hosts;
use super::metrics::METRICS_PORT;
use super::site::{Site, VOLUME, fsck, succeeds};
use crate::support::mirror::{catch_up, give_s3_bucket, token};
use crate::support::{Cluster, Lan, Mount, wait_for};

/// Dropped in this order.
pub(crate) struct Mirror {
    pub(crate) mount: Mount,
    pub(crate) cluster: Cluster,
    pub(crate) nodes: Lan,
    /// The mount's.
    clients: Lan,
    /// Otherwise it reads the source's.
    has_bucket: bool,
}

impl Mirror {
    pub(crate) fn of(site: &Site, has_bucket: bool) -> Self {
        let (nodes, clients) = (Lan::routed(3), Lan::routed(1));
        let token = site.cluster.token_file.to_string_lossy();
        let flags = [
            "--mirror-of",
            &site.cluster.url(),
            "--mirror-token-file",
            &token,
            "--metrics",
            &format!("0.0.0.0:{METRICS_PORT}"),
        ];
        let cluster = Cluster::placed_in_lan(&nodes, |_, _| None, &flags);
        catch_up(&site.cluster, &cluster, VOLUME);
        if has_bucket {
            give_s3_bucket(
                &cluster,
                VOLUME,
                &site.s3,
                &format!("{}/mirror", site.bucket.url()),
            );
        }
        let mount = clients
            .host(0)
            .runs(|| Mount::of(&cluster, VOLUME, &["--cache-size", "0"]));
        Self {
            mount,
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
    pub(crate) fn expect_its_objects(&self) {
        if !self.has_bucket {
            fsck(&self.cluster, "exists").unwrap_or_else(|why| panic!("at the mirror: {why}"));
        }
    }

    /// It has the source's records and data, and keeps them when it is promoted behind the back of the source, which goes on and
    /// deletes everything.
    pub(crate) fn examine(&self, site: &Site) -> Result<(), String> {
        let source = &site.cluster;
        let (here, there) = (self.cluster.volume_url(VOLUME), source.volume_url(VOLUME));
        succeeds(
            &self.cluster,
            &[
                "mirror",
                "wait",
                &here,
                &token(source, VOLUME),
                "--data",
                "--timeout",
                "90s",
            ],
        )?;
        succeeds(
            &self.cluster,
            &["mirror", "verify", &here, "--source", &source.url()],
        )?;
        self.cluster
            .compare_replicas(VOLUME, Duration::from_secs(60))?;
        self.cut_from(&site.hosts);
        (0..site.nodes()).for_each(|host| site.hosts.nodes.mute(host));
        succeeds(
            &self.cluster,
            &[
                "mirror",
                "promote",
                &here,
                "--force",
                "--i-know-the-source-is-dead",
            ],
        )?;
        site.hosts.nodes.heal();
        if !self.has_bucket {
            let slots = source
                .run(&["mirror", "list", &there, "--json"])
                .success()
                .json();
            succeeds(
                source,
                &[
                    "mirror",
                    "delete",
                    &there,
                    slots[0]["mirror"].as_str().unwrap_or_default(),
                ],
            )?;
            succeeds(source, &["rmr", &there, "/work"])?;
            let unaware = site.hosts.mount(0).runs(|| source.mount(VOLUME));
            // After a clock was ahead, nothing is deleted until that time has come.
            let changed = unaware.path.metadata().and_then(|root| root.modified());
            let is_early = changed.is_ok_and(|time| time.elapsed().is_err());
            wait_for(
                "the former source's deletions",
                Duration::from_secs(60),
                || {
                    let volume = source.volume(VOLUME);
                    let has_deleted = volume["segments"] == 0 && volume["deletions_waiting"] == 0;
                    (is_early
                        || has_deleted
                        || unaware.process.log().contains("nothing is deleted"))
                    .then_some(())
                },
            );
        }
        fsck(&self.cluster, "data")
    }
}
