//! The proxies that a mount asks before its bucket: those on its command line, or the nearest group that its volume has.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use blockstore::SegmentStore;
use heliofs_cache::{Choice, Credentials, Group, NamedGroup, dirty};
use heliofs_proto::task::spawn_boxed;
use heliofs_vfs::Fs;
use meta_client::Region;
use meta_client::regions::RegionSet;
use prometheus::Registry;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Proxies};
use crate::error::{Error, Result, While};

/// A nearer group is taken up at its second round, and within a minute.
const LOOK_EVERY: Duration = Duration::from_secs(20);
/// Up to this part later, so that mounts that begin together don't go on asking together.
const JITTER: f64 = 0.25;

/// A cluster that takes longer to list its proxy groups is skipped in this round.
const LIST_WITHIN: Duration = Duration::from_secs(5);

/// The clusters of a client, and the one that it uses now.
pub(super) struct Location {
    pub(super) regions: RegionSet,
    /// Set once the volume is served.
    pub(super) fs: OnceLock<Weak<Fs>>,
    /// Following a promotion was requested, which rules out proxy writeback: another cluster
    /// would not know which proxies hold the data.
    pub(super) must_follow: bool,
}

impl Location {
    fn current(&self) -> Region {
        let fs = self.fs.get().and_then(Weak::upgrade);
        fs.map_or_else(|| self.regions.first(), |fs| fs.session().region())
    }

    /// The volume's proxy groups in the current cluster or, if that has none, in another one.
    /// Groups are not replicated, but their members follow a promotion. `None`: cannot tell.
    async fn groups(&self) -> Option<Vec<NamedGroup>> {
        let (current, mut regions) = (self.current(), self.regions.all());
        regions.sort_by_key(|region| !region.cluster.is(&current.cluster));
        let mut none_found = Some(Vec::new());
        for region in regions {
            let listed = timeout(
                LIST_WITHIN,
                region.cluster.list_proxy_groups(&region.volume),
            );
            match listed.await {
                Ok(Ok(found)) if found.is_empty() => {}
                Ok(Ok(found)) => return Some(found.into_iter().map(NamedGroup::from).collect()),
                failed => {
                    tracing::debug!(
                        ?failed,
                        "cannot list proxy groups; the known ones stay in use"
                    );
                    none_found = None;
                }
            }
        }
        none_found
    }
}

impl Config {
    /// Also a mount without proxies has one, for segments that others' proxies have yet to upload.
    pub(super) fn group(
        &self,
        location: &Arc<Location>,
        registry: &Registry,
        stop: &CancellationToken,
    ) -> Result<Arc<Group>> {
        let first = location.regions.first();
        let (for_token, for_dirty) = (Arc::clone(location), Arc::clone(location));
        let credentials = Credentials {
            token: Box::new(move || for_token.current().cluster.token().secret().to_owned()),
            ..Credentials::of(&first.cluster).while_("read the CA of --tls-ca")?
        };
        let dial = &first.cluster.options().dial;
        let group = Group::with_dial(Vec::new(), credentials, dial, &first.volume, registry);
        let group = group.map_err(Error::new)?;
        group.ask_at(move || Some(for_dirty.current()));
        let members = self.proxies.members()?;
        if self.proxies == Proxies::Off {
            group.explain("--no-proxy-group");
        } else if members.is_empty() && self.read_from.is_some() {
            // Even the nearest of the source's groups may be in its region, or read its bucket.
            group.explain("--read-from");
        } else if members.is_empty() {
            let follow = follow(Arc::clone(location), Arc::clone(&group));
            spawn_boxed(stop.clone().run_until_cancelled_owned(follow));
        } else {
            group.set_members(members);
            group.explain("--proxy-group");
        }
        Ok(group)
    }
}

/// Has the mount read from the nearest group that its volume has, for as long as it runs.
async fn follow(location: Arc<Location>, group: Arc<Group>) {
    let (mut groups, mut choice) = (Vec::new(), Choice::default());
    loop {
        groups = location.groups().await.unwrap_or(groups);
        let may_stay = !location.must_follow && !location.regions.has_several();
        groups
            .iter_mut()
            .for_each(|group| group.writeback &= may_stay);
        if groups.iter().any(|group| group.writeback) {
            location.regions.set_discovery(false);
        }
        group.use_nearest(&groups, &mut choice).await;
        sleep(LOOK_EVERY.mul_f64(1.0 + rand::random_range(0.0..JITTER))).await;
    }
}

/// Settles dirty segments that are in the bucket, for as long as the mount runs: all proxies may have stopped.
pub(super) async fn settle(fs: Weak<Fs>, store: Arc<SegmentStore>) {
    loop {
        sleep(LOOK_EVERY).await;
        let Some(region) = fs.upgrade().map(|fs| fs.session().region()) else {
            return;
        };
        if let Err(error) = dirty::settle_uploaded(&region, store.bucket()).await {
            tracing::debug!(%error, "the cluster does not say which segments are dirty");
        }
    }
}
