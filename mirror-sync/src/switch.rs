//! Moves a mirror to another cluster or bucket with the same history, without copying the metadata again.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, local_command::Op};

use crate::follow::{Failed, Follower};
use crate::{fence, probe, record};

/// Whether the source `theirs` keeps its objects in another bucket than `local` reads them from. A
/// source that is a mirror itself can get a replica bucket, or a new one, at any time.
pub(crate) fn has_other_bucket(local: &v1::Volume, theirs: &v1::Volume) -> bool {
    changed_buckets(local, theirs).is_some()
}

/// The former bucket and the new one.
fn changed_buckets<'a>(
    local: &'a v1::Volume,
    theirs: &'a v1::Volume,
) -> Option<(&'a v1::StorageConfig, &'a v1::StorageConfig)> {
    let old = local.second.as_ref().or(local.storage.as_ref());
    let buckets = old.zip(theirs.storage.as_ref());
    buckets.filter(|(old, new)| old.uuid != new.uuid)
}

impl Follower {
    /// Makes `local` follow `theirs` of the cluster `source_cluster`. The caller has checked that
    /// everything applied here is part of that volume's history.
    ///
    /// Errors: [`Failed::Load`] when only a copy can make the change.
    pub(crate) async fn switch(
        &self,
        local: &v1::Volume,
        theirs: v1::Volume,
        source_cluster: u32,
        is_successor: bool,
    ) -> Result<(), Failed> {
        let own = self.target.cluster_id().unwrap_or_default();
        // The slot comes first, so that the new source keeps its log during a wait.
        let mut slot = self.slot(own, false).await?;
        if !slot.invalid.is_empty() {
            slot = self.slot(own, true).await?;
        }
        let changed = changed_buckets(local, &theirs);
        if let Some((old, new)) = changed {
            self.upstream.hear_of_chain(&self.link(), &theirs).await?;
            self.expect_filled(local, old, new, is_successor).await?;
        }
        let is_loading = local.mirror.as_ref().is_some_and(|it| it.loading != 0);
        if is_loading || !self.target.may_record().await {
            return match changed {
                Some(_) => Err(Failed::Load(
                    "the new source uses a different bucket".to_owned(),
                )),
                None => Ok(()),
            };
        }
        let (at, _) = self.head(VolumeId(local.id))?;
        let position = theirs.position.unwrap_or_default().into();
        let mut begin = self.begin(theirs, position, source_cluster);
        begin.mirror.get_or_insert_default().kept_from = slot.oldest;
        let switch = Op::MirrorSwitch(v1::MirrorSwitch {
            begin: Some(begin),
            at: Some(at.into()),
        });
        record::apply(self.target.as_ref(), switch).await?;
        tracing::info!(
            volume = self.names.local, source = self.names.url, position = %at,
            "the mirror follows a new source"
        );
        Ok(())
    }

    /// Records where the flags or the first meta store now say that the same source is. Promotions
    /// and `destroy` ask it at that address, and must not take a cluster that has moved for dead.
    pub(crate) async fn record_address(
        &self,
        local: &v1::Volume,
        mirror: &v1::MirrorOf,
    ) -> Result<(), Failed> {
        let has_moved = self.resolved.source.is_none() && mirror.source != self.names.url;
        // A load records the address itself. Without the source's id, the address may be any cluster's.
        if !has_moved
            || mirror.source_cluster == 0
            || mirror.loading != 0
            || !self.target.may_record().await
        {
            return Ok(());
        }
        let (at, _) = self.head(VolumeId(local.id))?;
        // Without `storage`, the buckets stay as they are.
        let begin = v1::MirrorLoadBegin {
            volume: local.id,
            name: local.name.clone(),
            settings: local.settings,
            fence: local.fence.clone(),
            mirror: Some(v1::MirrorOf {
                source: self.names.url.clone(),
                ..mirror.clone()
            }),
            ..Default::default()
        };
        let switch = Op::MirrorSwitch(v1::MirrorSwitch {
            begin: Some(begin),
            at: Some(at.into()),
        });
        record::apply(self.target.as_ref(), switch).await?;
        tracing::info!(
            volume = self.names.local,
            source = self.names.url,
            "the source has a new address"
        );
        Ok(())
    }

    /// A mirror reads from one source bucket only. Leaving the old one while the new source still
    /// copies from it would make files unreadable here.
    async fn expect_filled(
        &self,
        local: &v1::Volume,
        old: &v1::StorageConfig,
        new: &v1::StorageConfig,
        is_successor: bool,
    ) -> Result<(), Failed> {
        // A rejoin names a new source. It says nothing about the buckets that this source gets later.
        let source = self.resolved.source.as_ref();
        if is_successor && source.is_some_and(|it| it.by_operator) {
            return Ok(());
        }
        let there = self
            .source
            .exchange_regions(&self.names.source, None)
            .await?;
        let (head, _) = self.head(VolumeId(local.id))?;
        let copied = self.upstream.chain.lock().copied();
        let is_filling =
            there.is_some_and(|it| it.bucket_filling) || copied.is_some_and(|it| it < head);
        if !is_filling || probe::only_new_works(old, new, fence::prefix(local)).await {
            return Ok(());
        }
        let remedy = if is_successor {
            "; if the old bucket is lost, `heliofs mirror rejoin` switches now"
        } else {
            ""
        };
        Err(Failed::Waiting(format!(
            "the source {} is still copying objects from the old bucket, which needs a mount or \
             `heliofs mirror worker` there{remedy}",
            self.names.url
        )))
    }
}
