//! Writes a new catalog whenever something that a recovery needs has changed.

use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::v1::{self, BackupCatalog, BackupSecrets, TokenKind, admin_object::Is};
use meta_leader::clock::now;
use meta_server::store::objects::Objects;

use super::writer::{Activity, Writer};
use super::{mirror, pause_or_request};
use crate::catalog::{COPIES, public, seal};
use crate::error::Result;
use crate::index::{Name, Version};

/// A revoked token is in the backup as soon as a commit is.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How often the catalog is compared while an operator waits for a mark.
const MARK_LOOK: Duration = Duration::from_millis(20);

/// The last catalog, and what its secrets were made of.
pub(super) struct Written {
    version: Version,
    pub(super) catalog: Option<BackupCatalog>,
    secrets: Option<(v1::Volume, Arc<Objects>, bytes::Bytes)>,
}

impl Written {
    /// Nothing was written by this writer yet, and `version` is the newest in the bucket.
    pub(super) fn after(version: Version) -> Self {
        Self {
            version,
            catalog: None,
            secrets: None,
        }
    }

    /// Makes the next [`publish`] write, even if nothing has changed.
    pub(super) fn invalidate(&mut self) {
        self.secrets = None;
    }

    /// The names of the last catalog.
    pub(super) fn names(&self) -> [Name; 2] {
        COPIES.map(|copy| Name::Catalog(self.version, copy))
    }
}

/// Runs until a catalog cannot be stored.
pub(super) async fn run(writer: &Writer<'_>) -> Result {
    let mut requests = writer.term.source.requests();
    let mut hurried_until = tokio::time::Instant::now();
    loop {
        let has_all_marks = publish(writer).await?;
        let is_awaited = !has_all_marks && tokio::time::Instant::now() < hurried_until;
        let pause = if is_awaited { MARK_LOOK } else { LOOK_EVERY };
        if pause_or_request(pause, &mut requests).await {
            hurried_until = tokio::time::Instant::now() + LOOK_EVERY;
        }
    }
}

/// Runs until the volume is no longer current. A cluster that was started from a copy of this one's
/// disks has the same id and epoch, so no marker shows it. It does replace the catalog, though.
pub(super) async fn watch_for_twin(writer: &Writer<'_>) -> Result {
    loop {
        tokio::time::sleep(writer.term.check_every).await;
        let [own, _] = writer.catalog.lock().await.names();
        if writer.archive.lacks(own).await {
            let listed = writer.archive.list().await?;
            writer
                .term
                .expect_current(writer.job, &writer.archive, &listed)
                .await?;
            // The next catalog makes the other cluster compare too.
            writer.catalog.lock().await.invalidate();
        }
    }
}

/// Writes the catalog if it is outdated. Returns whether it has every mark.
pub(super) async fn publish(writer: &Writer<'_>) -> Result<bool> {
    let mut written = writer.catalog.lock().await;
    let node = writer.term.source.node();
    let volume = node.state.volume(writer.job.volume);
    let Some(volume) = volume.filter(|it| it.mirror.is_none() || writer.job.set.is_some()) else {
        // It was handed over, and its successor writes the catalog.
        return Ok(true);
    };
    let (mut catalog, has_all_marks) = describe(writer, &volume)?;
    let (objects, own) = (node.state.objects().borrow().clone(), node.authority.own());
    let has_same_secrets = (written.secrets.as_ref())
        .is_some_and(|it| it.0 == volume && Arc::ptr_eq(&it.1, &objects) && it.2 == own);
    if has_same_secrets && written.catalog.as_ref().map(essence) == Some(essence(&catalog)) {
        return Ok(has_all_marks);
    }
    let secrets = BackupSecrets {
        volume: Some(volume.clone()),
        store: writer.job.separate.clone(),
        objects: objects.all().cloned().collect(),
        nodes: catalog.nodes.clone(),
        cluster_id: node.state.cluster_id().unwrap_or_default().0,
        time: now(),
        revoked: writer.term.revoked.lock().update().to_vec(),
    };
    let mut admins: Vec<_> = objects.all().filter_map(admin_hash).collect();
    admins.retain(|hash| *hash != own);
    admins.push(own.clone());
    catalog.secrets = seal(&secrets, &admins)?.into();
    let before = Some(written.version).filter(|it| it.epoch == writer.job.epoch);
    written.version = Version {
        epoch: writer.job.epoch,
        // A disk that was rolled back has forgotten its later terms.
        term: writer.term.number.max(before.map_or(0, |it| it.term)),
        // The time keeps the order when `config --bucket` copies older catalogs here.
        serial: now().unsigned_abs().max(written.version.serial + 1),
    };
    let [first, second] = written.names();
    tokio::try_join!(
        writer.write(first, &catalog),
        writer.write(second, &catalog)
    )?;
    let marks = catalog.retention.iter().flat_map(|it| &it.marks);
    let marks = marks.map(|mark| mark.name.clone()).collect();
    writer.progress.update(|progress| progress.marks = marks);
    (written.catalog, written.secrets) = (Some(catalog), Some((volume, objects, own)));
    // They may have a revoked token, or the volume key wrapped for a former passphrase.
    let is_older = |name: &Name| matches!(name, Name::Catalog(it, _) if *it < written.version);
    let older: Vec<_> = writer.index().names().filter(is_older).collect();
    if let Err(error) = writer.delete(&older).await {
        writer.progress.failed(Activity::Upkeep, &error);
    }
    Ok(has_all_marks)
}

/// Records how long the last state of an ended set has held. An idle volume writes nothing, so a
/// reader could not tell that time from a gap.
pub(super) async fn conclude(writer: &Writer<'_>) -> Result {
    let mut written = writer.catalog.lock().await;
    let Some(mut catalog) = written.catalog.clone() else {
        return Ok(());
    };
    catalog.held_until = writer.progress.recovery_point();
    let older = written.names();
    written.version.serial += 1;
    for name in written.names() {
        writer.archive.write(name, &catalog).await?;
    }
    writer.delete(&older).await.map(drop)
}

/// The catalog without its secrets, and whether it has every mark.
fn describe(writer: &Writer<'_>, volume: &v1::Volume) -> Result<(BackupCatalog, bool)> {
    let (horizon, index) = (writer.horizon(), writer.index());
    let (windows, expired) = (index.windows(horizon), index.expired(horizon.position));
    let mut retention = writer.retention()?;
    let mut abandoned = writer.abandoned_marks.lock().clone();
    abandoned.retain(|mark| retention.marks.iter().all(|it| it.name != mark.name));
    retention.marks.extend(abandoned);
    retention.horizon = retention.horizon.map(|_| horizon.into());
    let newest = windows.last().map(|window| window.last.position);
    let has_all_marks = retention.marks.iter().all(|it| Some(it.at()) <= newest);
    (retention.marks).retain(|mark| windows.iter().any(|it| it.contains(mark.at())));
    if let Some(settings) = &mut retention.backup {
        // Whoever can only write to the bucket must not be able to forge pieces.
        settings.recipient.clear();
    }
    let checkpoints = index.checkpoints();
    let checkpoints = checkpoints.filter(|it| !expired.contains(&Name::Checkpoint(*it)));
    let node = writer.term.source.node();
    let members = node.raft.members().into_iter();
    let mut mirrors = meta_server::regions::mirrors(&node.state, &node.mirrors, writer.job.volume);
    // A recovery asks these whether they accept writes.
    mirrors.extend(volume.mirror.iter().map(|it| v1::RegionAddress {
        cluster_id: it.source_cluster,
        url: format!("{}/{}", it.source, it.volume),
    }));
    let own = writer.job.set.map(|_| mirror::open(writer)).transpose()?;
    let catalog = BackupCatalog {
        kept_encryption: own.and_then(|it| it.kept_encryption()),
        volume: Some(public(volume)),
        retention: Some(retention),
        windows: windows.iter().map(Into::into).collect(),
        checkpoints: checkpoints.map(|it| it.position.into()).collect(),
        nodes: members.map(|member| member.address).collect(),
        mirrors,
        separate_bucket: writer.job.separate.is_some(),
        secrets: bytes::Bytes::new(),
        held_until: None,
    };
    Ok((catalog, has_all_marks))
}

/// What must be current. The end of the last window moves with every upload.
fn essence(catalog: &BackupCatalog) -> BackupCatalog {
    let mut essence = catalog.clone();
    essence.secrets.clear();
    if let Some(window) = essence.windows.last_mut() {
        window.last = None;
    }
    essence
}

/// A token with an expiry or a network restriction would escape its limit through the bucket.
fn admin_hash(object: &v1::AdminObject) -> Option<bytes::Bytes> {
    let Some(Is::Token(token)) = &object.is else {
        return None;
    };
    let is_unlimited = token.expires == 0 && token.networks.is_empty();
    (token.kind == TokenKind::Admin as i32 && is_unlimited).then(|| token.hash.clone())
}
