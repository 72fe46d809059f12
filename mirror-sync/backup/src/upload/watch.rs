//! Compares a volume with its lineage, and makes it read-only if it is behind or succeeded.
//!
//! Only evidence demotes a volume. Nodes are not required to reach any bucket, so a failure to read
//! one is retried and stops nothing.

use std::sync::Arc;

use blockstore::object::backend::layout::{self, Layout};
use blockstore::{Bucket, StoreError};
use heliofs_proto::ids::Position;
use heliofs_proto::planted::Bug;
use heliofs_proto::v1::{self, StorageConfig};
use meta_server::backup::CursorError;
use tokio_util::sync::DropGuard;

use super::{Duty, Job, Term, revocations};
use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::lineage::{Claim, Lineage, Owner, evidence};

/// `starting` keeps sessions waiting until each source was tried once.
pub(super) async fn run(term: &Term, job: &Job, starting: Option<Arc<DropGuard>>) {
    let buckets = std::iter::once(&job.own).chain(&job.second);
    let buckets = buckets.filter(|storage| may_open(job, storage));
    let each = buckets.map(|storage| watch_markers(term, job, storage, starting.clone()));
    let each = futures::future::join_all(each);
    tokio::join!(each, watch_backup(term, job, starting));
}

/// Without stored credentials, a cloud's client looks for the host's identity. The nodes need one
/// only for a backup.
fn may_open(job: &Job, storage: &StorageConfig) -> bool {
    Layout::of(&storage.storage).service == layout::FILE
        || !storage.access_key.is_empty()
        || !storage.secret_key.is_empty()
        || matches!(job.duty, Duty::Write(_) | Duty::Revoke)
}

/// Ends once the backup was compared, because its writer watches it from then on. The writer
/// alone does not suffice: a disk may be older than the backup's creation.
pub(super) async fn watch_backup(term: &Term, job: &Job, mut starting: Option<Arc<DropGuard>>) {
    let mut has_warned = false;
    while may_open(job, job.storage()) {
        match compare_backup(term, job).await {
            Ok(()) => return,
            Err(error @ Error::Store(StoreError::Denied { .. })) if !has_warned => {
                has_warned = true;
                tracing::warn!(
                    volume = job.name,
                    %error,
                    "cannot tell whether the bucket has a newer backup than this cluster's state; \
                     allow the nodes to list it (ListBucket) and to read it"
                );
            }
            Err(error) => tracing::debug!(volume = job.name, %error, "the backup is not confirmed"),
        }
        drop(starting.take());
        tokio::time::sleep(term.check_every).await;
    }
}

async fn compare_backup(term: &Term, job: &Job) -> Result {
    let archive = Archive::open(job.storage(), &job.prefix)?;
    let index = archive.list().await?;
    if index.0.is_empty() {
        return Ok(());
    }
    revocations::repeat(term, &archive, &index).await?;
    if job.duty == Duty::Revoke {
        return Ok(());
    }
    term.expect_current(job, &archive, &index).await
}

async fn watch_markers(
    term: &Term,
    job: &Job,
    storage: &StorageConfig,
    mut starting: Option<Arc<DropGuard>>,
) {
    let mut markers = Markers::default();
    loop {
        if let Err(error) = markers.check(term, job, storage).await {
            tracing::debug!(volume = job.name, %error, "the lineage is not confirmed");
        }
        drop(starting.take());
        tokio::time::sleep(term.check_every).await;
    }
}

/// The watch on one bucket.
#[derive(Default)]
struct Markers {
    bucket: Option<Bucket>,
    /// What [`evidence::glance`] gave before the last complete check.
    confirmed: Option<(u32, Lineage)>,
}

impl Markers {
    async fn check(&mut self, term: &Term, job: &Job, storage: &StorageConfig) -> Result {
        let bucket = match &mut self.bucket {
            Some(bucket) => bucket,
            closed => closed.insert(evidence::open(storage, &job.prefix)?),
        };
        let glance = evidence::glance(bucket).await?;
        if self.confirmed.as_ref() == Some(&glance) {
            return Ok(());
        }
        let mut lineage = evidence::markers(bucket).await?;
        if *storage != job.own {
            // Two owners of one epoch reach the same verdict only if each sees both records.
            let own = async { evidence::markers(&evidence::open(&job.own, &job.prefix)?).await };
            // The watch on that bucket reports its failure.
            let own = if may_open(job, &job.own) {
                own.await.unwrap_or_default()
            } else {
                Lineage::default()
            };
            let second = std::mem::replace(&mut lineage, own);
            lineage.merge(second);
        }
        enforce(term, job, lineage.clone()).await?;
        if job.epoch.0 > 0 {
            if !lineage.describes(job.epoch.0) {
                lineage.merge(own_epoch(term, job)?);
            }
            match evidence::announce(bucket, job.epoch.0, &lineage).await {
                // A mirror may have only read-only credentials for its former source's bucket.
                Ok(false) | Err(StoreError::Denied { .. }) => {}
                announced => return Ok(announced.map(drop)?),
            }
        }
        self.confirmed = Some(glance);
        Ok(())
    }
}

fn own_epoch(term: &Term, job: &Job) -> Result<Lineage> {
    let node = term.source.node();
    let head = meta_core::query::head(&node.state.view(), job.volume)?;
    let head = head.ok_or_else(changed)?;
    let firsts = head.epochs.iter();
    let firsts: Vec<_> = firsts
        .map(|&(epoch, seq)| Position { epoch, seq }.into())
        .collect();
    let nodes: Vec<_> = node
        .raft
        .members()
        .into_iter()
        .map(|it| it.address)
        .collect();
    let owner = Owner {
        cluster: node.state.cluster_id().unwrap_or_default().0,
        url: format!("helio://{}", nodes.join(",")),
    };
    Ok(Lineage::of_writer(
        owner,
        &firsts,
        head.time.0,
        job.storage(),
    ))
}

fn changed() -> Error {
    Error::local("the volume was removed or has changed its bucket or its epoch")
}

/// Fails unless this node leads and has the newest history that `lineage` knows. A volume that does
/// not is demoted, so that it stays read-only without the evidence too.
pub(super) async fn enforce(term: &Term, job: &Job, lineage: Lineage) -> Result {
    // A deposed leader is behind the backup too, and so its state is read only after this.
    if !term.source.leads(term.number).await {
        return Err(Error::local(
            "this node cannot confirm that it is the leader",
        ));
    }
    let state = &term.source.node().state;
    let volume = state.volume(job.volume);
    let volume = volume.filter(|it| it.storage.as_ref() == Some(&job.own));
    let head = state
        .head(job.volume)
        .map(|(position, _)| position)
        .filter(|it| it.epoch == job.epoch);
    let (volume, head) = volume.zip(head).ok_or_else(changed)?;
    let mut claim = Claim::at(head);
    if job.duty != Duty::Retire {
        claim.cluster = state.cluster_id().map(|it| it.0);
        if let Some(position) = lineage.to_compare(head) {
            claim.committed = commit_time(term, job, position).await?;
        }
    }
    let Some(reason) = lineage.standing(claim).objection() else {
        return Ok(());
    };
    if volume.mirror.is_none() && !Bug::IgnoredEpoch.is_planted() {
        let successor = fenced_successor(&volume, claim).await?;
        let demoted = term.source.demote(job.volume, successor, reason.clone());
        demoted.await.map_err(Error::local)?;
        tracing::error!(
            volume = job.name,
            reason,
            "the volume is now read-only here"
        );
    }
    Err(Error::Local(reason))
}

/// Clients take their tokens to a successor, so only the fence store may name one. While that store
/// cannot be read, its lease keeps the volume read-only and the demotion can wait.
async fn fenced_successor(volume: &v1::Volume, claim: Claim) -> Result<String> {
    let Some(store) = &volume.fence else {
        return Ok(String::new());
    };
    let holder = evidence::fence_holder(store, volume).await;
    let owner = holder.map_err(Error::local)?.map(|(_, owner)| owner);
    let other = owner.filter(|owner| Some(owner.cluster) != claim.cluster);
    Ok(other.map(|owner| owner.url).unwrap_or_default())
}

/// When this cluster committed `position`, if its log still has that entry.
async fn commit_time(term: &Term, job: &Job, position: Position) -> Result<Option<i64>> {
    let before = Position {
        seq: position.seq.saturating_sub(1),
        ..position
    };
    let read = async { term.source.cursor(job.volume, Some(before))?.read(1).await };
    match read.await {
        Ok(batch) => Ok(batch.entries.first().map(|entry| entry.time)),
        Err(CursorError::Trimmed(_)) => Ok(None),
        Err(error) => Err(Error::local(error)),
    }
}
