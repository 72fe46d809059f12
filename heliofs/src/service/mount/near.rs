//! The proxies that a mount asks before its bucket: those on its command line, or the nearest group that its volume has.

use std::sync::{Arc, Weak};
use std::time::Duration;

use blockstore::SegmentStore;
use fuse_client::Fs;
use heliofs_proxy::{Choice, Credentials, Group, NamedGroup, dirty};
use meta_client::Region;
use prometheus::Registry;

use super::options::Serving;
use crate::show::failure::{Failure, Outcome, While};

/// A nearer group is taken up at its second round, and within a minute.
const LOOK_EVERY: Duration = Duration::from_secs(20);
/// Up to this part later, so that mounts that begin together don't go on asking together.
const JITTER: f64 = 0.25;

impl Serving {
    /// Also a mount without proxies has one, for segments that others' proxies have yet to upload. `stays`: the mount does not
    /// follow the volume to other clusters, which would not know of these proxies.
    pub(super) fn group(
        &self,
        region: &Region,
        stays: bool,
        registry: &Registry,
    ) -> Outcome<Arc<Group>> {
        let credentials = Credentials::of(&region.cluster).while_("read the CA of --tls-ca")?;
        let dial = &region.cluster.options().dial;
        let group = Group::with_dial(Vec::new(), credentials, dial, &region.volume, registry);
        let (group, first) = (group.map_err(Failure::new)?, region.clone());
        group.ask_at(move || Some(first.clone()));
        if self.no_proxy_group {
            group.explain("--no-proxy-group");
        } else if self.proxy_group.is_empty() {
            tokio::spawn(follow(region.clone(), stays, Arc::clone(&group)));
        } else {
            group.set_members(self.proxy_group.clone());
            group.explain("--proxy-group");
        }
        Ok(group)
    }
}

/// Has the mount read from the nearest group that its volume has, for as long as it runs.
async fn follow(region: Region, stays: bool, group: Arc<Group>) {
    let (mut groups, mut choice) = (Vec::new(), Choice::default());
    loop {
        match region.cluster.list_proxy_groups(&region.volume).await {
            Ok(found) => {
                groups = found.into_iter().map(NamedGroup::from).collect();
                groups.iter_mut().for_each(|group| group.writeback &= stays);
            }
            Err(error) => {
                tracing::debug!(%error, "cannot tell which proxy groups there are; those that are known stay in use");
            }
        }
        group.use_nearest(&groups, &mut choice).await;
        let pause = LOOK_EVERY.mul_f64(1.0 + rand::random_range(0.0..JITTER));
        tokio::time::sleep(pause).await;
    }
}

/// Settles dirty segments that are in the bucket, for as long as the mount runs: all proxies may have stopped.
pub(super) async fn settle(fs: Weak<Fs>, store: Arc<SegmentStore>) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let Some(region) = fs.upgrade().map(|fs| fs.session().region()) else {
            return;
        };
        if let Err(error) = dirty::settle_uploaded(&region, store.bucket()).await {
            tracing::debug!(%error, "the cluster does not say which segments are dirty");
        }
    }
}
