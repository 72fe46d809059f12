//! Asks the other regions of a volume whether they need the objects in a mirror's bucket.

use heliofs_proto::lineage;
use heliofs_proto::v1::Volume;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, MetaUrl};

use super::FORCE_KEEPS;
use crate::volume::guard::{self, Presence};
use crate::volume::{ClusterAccess, Lazy};

/// How many regions may lie between a mirror and the writer. It also ends a cycle.
const HOPS_MAX: usize = 8;

/// The volume in another cluster.
struct Region {
    url: String,
    cluster: Cluster,
    volume: Volume,
}

/// Fails if another region needs the bucket of `ours`, or cannot say.
pub(super) async fn expect_independent(
    access: &Lazy<ClusterAccess>,
    target: &Target,
    ours: &Volume,
) -> Result<()> {
    let Some(mut mirror) = ours.mirror.clone() else {
        return Ok(());
    };
    let uuid = ours.storage.clone().unwrap_or_default().uuid;
    for status in target.cluster.mirror_status(Some(&target.volume)).await? {
        if let Some(cluster) = lineage::keeper(&uuid, &status.keepers) {
            let why = format!("the cluster {cluster:08x} stores its objects in this bucket too");
            return Err(Error::new(why).hint(FORCE_KEEPS));
        }
    }
    for _ in 0..HOPS_MAX {
        let Some(region) = Region::find(access, &mirror.source, &mirror.volume).await? else {
            return Ok(());
        };
        region.expect_other_bucket(&uuid)?;
        let epoch = region.volume.position.unwrap_or_default().epoch;
        match region.volume.mirror.clone() {
            // Its successor's address may come from the holder of a replication token.
            Some(next) if next.superseded => break,
            Some(next) if next.was_handed_over() || epoch > 0 => mirror = next,
            None if epoch > 0 => {
                region.expect_complete().await?;
                let own = target.cluster.status().await?.cluster_id;
                return region.expect_mirrors_elsewhere(access, own, &uuid).await;
            }
            // Without a promotion, a replica bucket holds only copies.
            _ => return Ok(()),
        }
    }
    Err(Error::new("cannot tell which region writes the volume").hint(FORCE_KEEPS))
}

fn cannot_ask(region: &str, why: impl std::fmt::Display) -> Error {
    let why = format!("cannot ask {region} whether it needs this region's objects: {why}");
    Error::new(why).hint(format!(
        "{FORCE_KEEPS}; pass another token with --source-token-file"
    ))
}

impl Region {
    async fn find(access: &Lazy<ClusterAccess>, url: &str, name: &str) -> Result<Option<Self>> {
        if url.is_empty() {
            return Err(cannot_ask("another region", "its address is unknown"));
        }
        let parsed: MetaUrl = url.parse()?;
        let cluster = access.get()?.connect(parsed.peers);
        match guard::presence(&cluster, parsed.volume.as_deref().unwrap_or(name)).await {
            Presence::Present(volume) => Ok(Some(Self {
                url: url.to_owned(),
                cluster,
                volume: *volume,
            })),
            Presence::Absent => Ok(None),
            Presence::Unreachable(error) | Presence::Rejected(error) => Err(cannot_ask(url, error)),
        }
    }

    fn expect_other_bucket(&self, uuid: &str) -> Result<()> {
        if self
            .volume
            .storage
            .as_ref()
            .is_some_and(|it| it.uuid == uuid)
        {
            let why = format!("{} stores its objects in this bucket too", self.url);
            return Err(Error::new(why).hint(FORCE_KEEPS));
        }
        Ok(())
    }

    /// After several promotions, any former source may hold the only copy of what the writer lacks.
    async fn expect_complete(&self) -> Result<()> {
        if self.volume.second.is_none() {
            return Ok(());
        }
        let all = self.cluster.mirror_status(Some(&self.volume.name)).await;
        let all = all.map_err(|error| cannot_ask(&self.url, error))?;
        let copies = all.into_iter().find_map(|it| it.copies).unwrap_or_default();
        let what = match copies.pending_segments + copies.quarantined_segments {
            _ if copies.is_complete() => return Ok(()),
            0 => "it is still determining which are not copied".to_owned(),
            missing => format!("{missing} are not copied yet"),
        };
        let why = format!(
            "{} still reads objects of this region's bucket, or may need them: {what}",
            self.url
        );
        Err(Error::new(why).hint(
            "nothing was changed; `heliofs mirror status` there shows when all of them are copied",
        ))
    }

    /// Two regions that once shared a bucket both keep it when they follow a third one.
    async fn expect_mirrors_elsewhere(
        &self,
        access: &Lazy<ClusterAccess>,
        own: u32,
        uuid: &str,
    ) -> Result<()> {
        let name = &self.volume.name;
        let asked = self.cluster.exchange_regions(name, None).await;
        let mirrors: Vec<_> = match asked.map_err(|error| cannot_ask(&self.url, error))? {
            Some(known) => known
                .mirrors
                .into_iter()
                .map(|it| (it.cluster_id, it.url))
                .collect(),
            // Earlier releases know their mirrors, but not where they are.
            None => {
                let slots = self.cluster.list_slots(Some(name)).await?.into_iter();
                slots
                    .filter_map(|it| Some((it.slot?.cluster_id, String::new())))
                    .collect()
            }
        };
        for (_, url) in mirrors.iter().filter(|(id, _)| ![0, own].contains(id)) {
            if let Some(region) = Self::find(access, url, name).await? {
                region.expect_other_bucket(uuid)?;
            }
        }
        Ok(())
    }
}
