//! Takes a volume over from the cluster that wrote it, after checking that it no longer does.

use std::time::Duration;

use blockstore::Bucket;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1;
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, ClusterOptions};

use super::LoadMode;
use crate::progress::Progress;
use crate::volume::guard::{self, Authority, Presence, takeover};
use crate::volume::{ClusterAccess, Lazy};

/// A node that does not answer within this time is unreachable.
const ALIVE_WITHIN: Duration = Duration::from_secs(3);

/// Epochs that are left out: a mirror that was promoted by force, and a cluster that was recovered, have taken the next ones.
const EPOCHS_SKIPPED: u32 = 2;

/// What a dump or a backup says about the cluster that wrote it.
pub(crate) struct Former {
    pub(crate) name: String,
    pub(crate) uuid: String,
    pub(crate) epoch: u32,
    pub(crate) nodes: Vec<String>,
    /// Admin access to it. `None` means that the addresses must not be sent a token.
    pub(crate) access: Option<Lazy<ClusterAccess>>,
}

/// A takeover that the guards have allowed.
pub(crate) struct Succession<'a> {
    /// The epoch in which the volume continues.
    pub(crate) epoch: u32,
    mode: LoadMode,
    nodes: Vec<String>,
    bucket: &'a Bucket,
    own: &'a Cluster,
}

impl<'a> Succession<'a> {
    /// Checks that the cluster `own` may continue the volume in `bucket`. Changes nothing.
    pub(crate) async fn begin(
        mode: LoadMode,
        former: Former,
        bucket: &'a Bucket,
        own: &'a Cluster,
    ) -> Result<Self> {
        if matches!(mode, LoadMode::Checked | LoadMode::SourceIsDead) {
            expect_gone(mode, &former, own).await?;
        }
        bucket.check_marker(&former.uuid).await?;
        let latest = bucket.epoch().await?;
        if mode == LoadMode::Checked && latest > former.epoch {
            expect_successor_gone(bucket, latest, own).await?;
        }
        Ok(Self {
            epoch: (former.epoch + EPOCHS_SKIPPED).max(latest) + 1,
            mode,
            nodes: former.nodes,
            bucket,
            own,
        })
    }

    /// Records the takeover in the bucket, once the volume with this id is loaded.
    pub(crate) async fn complete(
        self,
        authority: Authority,
        volume: u32,
        progress: &dyn Progress,
    ) -> Result<()> {
        if self.mode == LoadMode::Checked {
            progress.note(&format!(
                "warning: helio://{} is not serving the volume, so this cluster takes over its objects \
                 and the volume must not be used there again. For a restore drill, use --drill instead",
                self.nodes.join(",")
            ));
            let recorded =
                takeover::record(authority, self.bucket, &self.nodes, self.own, self.epoch);
            if let Err(failure) = recorded.await {
                let error = failure.message();
                // Without the record, `destroy` would delete the objects without asking.
                self.own.destroy_volume(VolumeId(volume)).await?;
                return Err(Error::new(format!(
                    "cannot record the takeover in the bucket: {error}"
                ))
                .hint(
                    "the volume was not loaded; give credentials that can write, or use --drill",
                ));
            }
        }
        // Whoever goes on in an earlier epoch deletes nothing from now on.
        if self.mode != LoadMode::Drill
            && let Err(error) = self.bucket.raise_epoch(self.epoch).await
        {
            tracing::warn!(%error, "cannot record the new epoch in the bucket; the first mount will do so");
        }
        Ok(())
    }
}

/// The former nodes say nothing about a cluster that continued the volume in the later `epoch`.
async fn expect_successor_gone(bucket: &Bucket, epoch: u32, own: &Cluster) -> Result<()> {
    if let Some(takeover) = takeover::unconfirmed(bucket).await?
        && takeover.has_ended(epoch, own).await?
    {
        return Ok(());
    }
    let why = format!("another cluster has continued the volume in epoch {epoch} since then");
    Err(Error::new(why).hint(
        "nothing was changed. For a test, use --drill. If that cluster is dead too, use \
         --i-know-the-source-is-dead",
    ))
}

/// The volume must have one cluster that writes it.
async fn expect_gone(mode: LoadMode, former: &Former, own: &Cluster) -> Result<()> {
    let url = format!("helio://{}/{}", former.nodes.join(","), former.name);
    let cannot_tell = |why: String| {
        Error::new(format!(
            "cannot tell whether the volume is still in use at {url}: {why}"
        ))
    };
    let needs_consent = |why| match mode == LoadMode::SourceIsDead {
        true => Ok(()),
        false => Err(cannot_tell(why).hint(
            "nothing was changed. For a test, use --drill. If no other cluster will ever \
             serve the volume again, use --i-know-the-source-is-dead",
        )),
    };
    if former.nodes.is_empty() {
        return needs_consent("its nodes are not known".to_owned());
    }
    let Some(access) = &former.access else {
        return match takeover::are_stopped(&former.nodes, own).await? {
            true => Ok(()),
            false => needs_consent("there is no token to ask its nodes with".to_owned()),
        };
    };
    // New nodes may have the old addresses, and another token.
    let mut nodes = former.nodes.clone();
    let ours = takeover::addresses(own).await?;
    nodes.retain(|node| !ours.contains(node));
    let (nodes, access) = match nodes.is_empty() {
        true => (ours, ClusterAccess::same_as(own)),
        false => (nodes, access.get()?),
    };
    let patience = ClusterOptions {
        deadline: ALIVE_WITHIN,
        unreachable_after: ALIVE_WITHIN,
        attempt_timeout: ALIVE_WITHIN,
        ..access.options
    };
    let source = Cluster::new(nodes.clone(), access.token, patience);
    let same = |it: &v1::Volume| it.storage.as_ref().is_some_and(|it| it.uuid == former.uuid);
    match guard::presence(&source, &former.name).await {
        // This is the rest of an interrupted attempt.
        Presence::Present(volume) if volume.is_left_over() => Ok(()),
        Presence::Present(volume) if same(&volume) => match volume.mirror {
            Some(_) => {
                needs_consent("that is a read-only copy, and the writer is elsewhere".to_owned())
            }
            None => Err(Error::new(format!("the volume is in use at {url}")).hint(
                "two clusters would delete each other's objects. For a test, use --drill. \
                 To move the volume, use `heliofs mirror`. --force takes it over anyway",
            )),
        },
        Presence::Rejected(error) => Err(cannot_tell(error.to_string()).hint(
            "a server is running there. For a test, use --drill. Otherwise pass that \
             cluster's --source-token-file and --tls-ca; --force takes the volume over anyway",
        )),
        Presence::Unreachable(_) if guard::all_refuse(&nodes).await => Ok(()),
        Presence::Unreachable(error) => needs_consent(Error::from(error).message().to_owned()),
        Presence::Present(_) | Presence::Absent => Ok(()),
    }
}
