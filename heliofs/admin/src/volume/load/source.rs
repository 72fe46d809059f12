//! Takes a volume over from the cluster that wrote it, after checking that it no longer does.

use std::time::Duration;

use blockstore::Bucket;
use futures::future::join_all;
use heliofs_backup::lineage::evidence::{self, Survey};
use heliofs_backup::lineage::{Claim, Lineage, Standing};
use heliofs_proto::ids::{Epoch, Position, VolumeId};
use heliofs_proto::v1;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::lineage::{Role, role};
use meta_client::{Cluster, ClusterOptions};

use super::LoadMode;
use crate::progress::Progress;
use crate::volume::fencing::takeover::{self as fence, Holder};
use crate::volume::guard::{self, Authority, Presence, takeover};
use crate::volume::{ClusterAccess, Lazy, lineage, lookup};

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
    pub(crate) mirrors: Vec<v1::RegionAddress>,
    /// Admin access to it. `None` means that the addresses must not be sent a token.
    pub(crate) access: Option<Lazy<ClusterAccess>>,
}

const CONSENT: &str = "nothing was changed. For a test, use --drill. If no other cluster will ever \
                       serve the volume again, use --i-know-the-source-is-dead";

/// A takeover that the guards have allowed.
pub(crate) struct Succession<'a> {
    /// The epoch in which the volume continues.
    pub(crate) epoch: u32,
    /// The fence store that it keeps.
    pub(crate) fence: Option<v1::FenceStore>,
    lineage: Lineage,
    /// The cluster has the volume already, and its records are replaced.
    pub(crate) replaces: bool,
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
        survey: Survey,
        bucket: &'a Bucket,
        own: &'a Cluster,
    ) -> Result<Self> {
        let mut mirrors = Mirrors::default();
        if matches!(mode, LoadMode::Checked | LoadMode::SourceIsDead) {
            let (gone, unpromoted) =
                tokio::join!(expect_gone(mode, &former, own), ask_mirrors(&former, own));
            gone?;
            mirrors = unpromoted?;
        }
        bucket.check_marker(&former.uuid).await?;
        // No consent replaces these markers, because the new epoch must be above theirs.
        let mut lineage = evidence::markers(bucket).await?;
        lineage.merge(survey.lineage);
        lineage.saw_epoch(mirrors.latest_epoch, None);
        if mode == LoadMode::Checked {
            let end = Position {
                epoch: Epoch(former.epoch),
                seq: u64::MAX,
            };
            let this = own.status().await?.cluster_id;
            // An interrupted attempt may have taken the fence marker.
            if let Standing::Succeeded { epoch, owner } = lineage.standing(Claim::at(end))
                && owner.is_none_or(|owner| owner.cluster != this)
            {
                expect_successor_gone(bucket, epoch, own).await?;
            }
            if let Some(doubt) = survey.doubts.first().or(mirrors.doubt.as_ref()) {
                let why = format!("cannot tell whether a mirror was promoted: {doubt}");
                return Err(Error::new(why).hint(CONSENT));
            }
        }
        Ok(Self {
            epoch: (former.epoch + EPOCHS_SKIPPED).max(lineage.latest_epoch()) + 1,
            fence: None,
            replaces: false,
            lineage,
            mode,
            nodes: former.nodes,
            bucket,
            own,
        })
    }

    /// Takes over the fence store of `volume`, which stops the former cluster. A fence store without
    /// a bucket is one whose address is not known.
    pub(crate) async fn take_fence(
        &mut self,
        volume: &v1::Volume,
        progress: &dyn Progress,
    ) -> Result<()> {
        let holder = match self.mode {
            LoadMode::Drill => return Ok(()),
            LoadMode::Checked => Holder::MayBeAlive,
            LoadMode::SourceIsDead | LoadMode::Force => Holder::Overruled,
        };
        // The former cluster must not be stopped for a load that the nodes would reject.
        let is_taken =
            |it: &v1::Volume| !it.is_left_over() && (it.id == volume.id || it.name == volume.name);
        let is_replaced = |it: &v1::Volume| self.replaces && it.id == volume.id;
        let existing = self.own.list_volumes().await?;
        if let Some(other) = existing
            .iter()
            .find(|it| volume.fence.is_some() && is_taken(it) && !is_replaced(it))
        {
            let why = format!(
                "the volume `{}` already exists with that name or id",
                other.name
            );
            return Err(Error::new(why)
                .with_kind(ErrorKind::AlreadyExists)
                .hint("nothing was changed; use another cluster"));
        }
        let lost = match &volume.fence {
            None => None,
            Some(store) if store.store.is_none() => {
                Some(fence::lost(&volume.name, "its address is not known"))
            }
            Some(store) => {
                let taken = fence::take(self.own, volume, store, self.epoch, holder).await?;
                self.epoch = taken.epoch;
                taken.lost
            }
        };
        match lost {
            Some(lost) => progress.note(&format!("warning: {lost}")),
            None => self.fence.clone_from(&volume.fence),
        }
        Ok(())
    }

    /// Adds evidence that is newer than the checks.
    pub(crate) fn learn(&mut self, later: Lineage) {
        self.lineage.merge(later);
    }

    /// Says what the backup has beyond `from`, and returns the number of those commits.
    pub(crate) fn report_dropped(
        &self,
        name: &str,
        from: Position,
        progress: &dyn Progress,
    ) -> u64 {
        let dropped = self
            .lineage
            .dropped(Claim::at(from))
            .filter(|_| self.mode != LoadMode::Drill);
        dropped.map_or(0, |dropped| {
            progress.note(&format!("warning: {name}: {}", dropped.warning()));
            dropped.commits
        })
    }

    /// Records the takeover in the buckets, once the volume of this name is loaded.
    pub(crate) async fn complete(
        self,
        authority: Authority,
        name: &str,
        progress: &dyn Progress,
    ) -> Result<()> {
        if self.mode == LoadMode::Drill {
            return Ok(());
        }
        let volume = lookup::find(self.own, name).await?;
        if self.fence.is_some() && volume.fence.is_none() {
            // Nodes of earlier releases load a volume without it.
            let (name, fence) = (name.to_owned(), self.fence);
            let update = v1::UpdateVolumeRequest {
                name,
                fence,
                ..Default::default()
            };
            self.own.update_volume(update).await?;
        }
        if self.mode == LoadMode::Checked {
            progress.note(&format!(
                "warning: helio://{} is not serving the volume, so this cluster takes over its objects \
                 and the volume must not be used there again. For a restore drill, use --drill instead",
                self.nodes.join(",")
            ));
            let recorded =
                takeover::record(authority, self.bucket, &self.nodes, self.own, self.epoch);
            if let Err(failure) = recorded.await {
                if self.replaces {
                    return Err(failure.context("record the takeover in the bucket"));
                }
                let error = failure.message();
                // Without the record, `destroy` would delete the objects without asking.
                self.own.destroy_volume(VolumeId(volume.id)).await?;
                return Err(Error::new(format!(
                    "cannot record the takeover in the bucket: {error}"
                ))
                .hint(
                    "the volume was not loaded; give credentials that can write, or use --drill",
                ));
            }
        }
        if let Some(warning) = crate::backup::sets::hand_on(self.own, &volume).await {
            progress.note(&format!("warning: {warning}"));
        }
        // `reachable_second` has warned about a second bucket that cannot be opened.
        let second = (volume.second.as_ref())
            .and_then(|it| evidence::open(it, lookup::prefix(&volume)).ok());
        let buckets: Vec<_> = std::iter::once(self.bucket).chain(&second).collect();
        lineage::announce(self.own, name, self.epoch, self.lineage, &buckets).await;
        Ok(())
    }
}

/// What the former cluster's mirrors say.
#[derive(Default)]
struct Mirrors {
    latest_epoch: u32,
    /// Why one of them may have been promoted.
    doubt: Option<String>,
}

/// A mirror with read-only credentials cannot record its promotion in the former cluster's bucket.
///
/// Errors: one of them accepts writes.
async fn ask_mirrors(former: &Former, own: &Cluster) -> Result<Mirrors> {
    let origin = heliofs_proto::lineage::origin(&former.uuid);
    let asked = former
        .mirrors
        .iter()
        .map(|it| role(&it.url, origin, own.options()));
    let mut found = Mirrors::default();
    for (mirror, role) in former.mirrors.iter().zip(join_all(asked).await) {
        match role {
            // A mirror's backup names its source.
            Role::Writer(epoch) if epoch <= former.epoch => {
                return Err(Error::new(format!("the volume is in use at {}", mirror.url)).hint(
                    "nothing was changed. To copy files back, use `heliofs mount --at`. For a test, \
                     use --drill. --force takes the volume over anyway",
                ));
            }
            Role::Writer(epoch) => {
                let why = format!(
                    "the mirror {} has continued the volume in epoch {epoch}",
                    mirror.url
                );
                return Err(Error::new(why).hint(
                    "nothing was changed. To bring this region back, make it a mirror of that one. \
                     For a test, use --drill. --force takes the volume over anyway",
                ));
            }
            Role::ReadOnly(epoch) => found.latest_epoch = found.latest_epoch.max(epoch),
            Role::Absent => {}
            Role::Silent(why) | Role::Unknown(why) => {
                let (cluster, url) = (mirror.cluster_id, &mirror.url);
                found.doubt = Some(format!(
                    "the cluster {cluster:08x} {url} does not say ({why})"
                ));
            }
        }
    }
    Ok(found)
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
        false => Err(cannot_tell(why).hint(CONSENT)),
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
            Some(it) if !it.demotion_reason.is_empty() => {
                needs_consent(format!("it reports that {}", it.demotion_reason))
            }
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
