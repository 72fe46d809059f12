//! A volume that was written here goes on as a mirror of its successor, if that began its epoch just where this one ended: its
//! records are the successor's of then, and the changelog has all that came since.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, command, local_command::Op, log_item::Item};
use meta_client::ClusterError;
use meta_client::changelog::ChangelogItem;

use crate::bootstrap::unexpected;
use crate::follow::{Failed, Follower};
use crate::target::Answered;

impl Follower {
    /// The source, if it is the successor of this volume, which was written here, and not a mirror of it that lacks the end.
    pub(crate) async fn has_taken_over(&self, local: &v1::Volume) -> Result<v1::Volume, Failed> {
        let theirs = self.source.get_volume(&self.names.source).await?;
        let ours = self.head(VolumeId(local.id))?.0.epoch.0;
        let epoch = theirs.position.map_or(0, |position| position.epoch);
        if theirs.id == local.id && (epoch > ours || epoch == ours && self.is_forked()) {
            return Ok(theirs);
        }
        Err(Failed::Refused(format!(
            "source: the volume `{}` of {} was not promoted after this one was handed over, so \
             the latest writes may exist only here; first run `heliofs mirror promote` there or \
             here",
            self.names.source, self.names.url
        )))
    }

    /// Makes `local`, which was handed over, a mirror of `successor` where it is; the slot that is kept for it there.
    ///
    /// Errors: [`Failed::Load`] when it needs a copy, and why.
    pub(crate) async fn rejoin(
        &mut self,
        local: &v1::Volume,
        successor: v1::Volume,
        cluster_id: u32,
    ) -> Result<v1::MirrorSlot, Failed> {
        let volume = VolumeId(local.id);
        let (at, _) = self.head(volume)?;
        if self.is_forked() {
            return Err(Failed::Load(
                "both regions were promoted independently".to_owned(),
            ));
        }
        if let Some(since) = self.target.diverged(volume) {
            return Err(Failed::Load(format!(
                "the records of this cluster's leader have not matched their digests since \
                 {since} at the latest"
            )));
        }
        let mut log = self.source.follow(&self.names.source, at, false);
        let next = match log.next().await {
            // That it is the successor was made sure of.
            Err(ClusterError::OtherHistory(why)) => return Err(Failed::Load(why)),
            next => next?,
        };
        self.says.stream_bytes += log.traffic().received;
        self.says.stream_plain_bytes += log.traffic().plain;
        drop(log);
        let next = match next {
            Some(ChangelogItem::Entry(entry)) => entry.command.and_then(|command| command.op),
            _ => None,
        };
        let digest = match next {
            Some(command::Op::EpochBegin(begin)) if !begin.digest.is_empty() => begin.digest,
            _ => {
                return Err(Failed::Load(format!(
                    "the source's log has no digest for the start of the epoch after {at}"
                )));
            }
        };
        let ours = self.target.beat(volume);
        if ours.is_none_or(|ours| ours.position != Some(at.into()) || ours.digest != digest) {
            return Err(Failed::Load(format!(
                "the records at {at} differ from those that the source had when its epoch began"
            )));
        }
        let source_cluster = self.source.status().await?.cluster_id;
        let position = successor.position.unwrap_or_default().into();
        // Anew: what an earlier one kept was for a mirror of before this cluster wrote.
        let slot = self.slot(cluster_id, true).await?;
        let mut begin = self.begin(successor, position, source_cluster);
        begin.mirror.get_or_insert_default().kept_from = slot.oldest;
        let rejoin = Op::MirrorRejoin(v1::MirrorRejoin {
            begin: Some(begin),
            at: Some(at.into()),
            digest,
        });
        let item = Item::Local(v1::LocalCommand { op: Some(rejoin) });
        match self.target.propose(item).await? {
            Answered::Replayed(_) => {
                tracing::info!(volume = self.names.local, position = %at, "the volume continues as a mirror without a reload");
                Ok(slot)
            }
            Answered::Refused(why) => {
                let now = self.found().and_then(|found| found.mirror);
                Err(match now.is_some_and(|mirror| mirror.was_handed_over()) {
                    true => Failed::Load(why),
                    // It was taken back, or follows since an earlier proposal, the outcome of which was not known.
                    false => Failed::Retry(why),
                })
            }
            other => Err(unexpected(&other)),
        }
    }
}
