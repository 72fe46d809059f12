//! Tells a volume's former sources who accepts writes now, until each has acknowledged it.
//!
//! A source that was only partitioned during a forced promotion becomes read-only on this notice.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1;
use meta_client::ClusterError;
use meta_client::error::ErrorKind;

use crate::record;
use crate::sources::{Sources, explain};
use crate::target::Target;

const RETRY: Duration = Duration::from_secs(1);

/// A source may be gone for good, so only one round of failures in this many is logged.
const LOG_EVERY: u64 = 600;

/// Runs on the leader until dropped.
pub(crate) async fn notify_all(target: &dyn Target, sources: &Sources) -> Infallible {
    let mut failed_rounds = 0u64;
    loop {
        let volumes = target.volumes();
        let mut notices = Vec::new();
        for volume in &volumes {
            for former in target.regions(VolumeId(volume.id)).former_sources {
                notices.push(async move {
                    let why = notify(target, sources, volume, &former).await.err()?;
                    Some((&volume.name, former.url, why))
                });
            }
        }
        let failures: Vec<_> = join_all(notices).await.into_iter().flatten().collect();
        if failed_rounds.is_multiple_of(LOG_EVERY) {
            for (volume, former, why) in &failures {
                tracing::warn!(
                    volume,
                    former,
                    why,
                    "cannot tell the former source about the promotion yet"
                );
            }
        }
        failed_rounds = if failures.is_empty() {
            0
        } else {
            failed_rounds + 1
        };
        tokio::time::sleep(RETRY).await;
    }
}

async fn notify(
    target: &dyn Target,
    sources: &Sources,
    volume: &v1::Volume,
    former: &v1::RegionAddress,
) -> Result<(), String> {
    let id = VolumeId(volume.id);
    let regions = target.regions(id);
    let Some((own, (head, _))) = target.cluster_id().zip(target.head(id)) else {
        return Ok(());
    };
    let recorded = regions.source.and_then(|it| it.address);
    let successor = match (&volume.mirror, recorded) {
        (None, _) => v1::RegionAddress {
            cluster_id: own,
            url: format!("{}/{}", target.url(), volume.name),
        },
        (Some(mirror), Some(source))
            if source.cluster_id == mirror.source_cluster
                && head.epoch.0 >= mirror.source_epoch =>
        {
            source
        }
        // The switch is not complete. Or only the flags changed, and they may name a restored copy.
        (Some(_), _) => return Ok(()),
    };
    let sources = sources.for_former(&former.url).await;
    let mut link = sources.connect(&former.url, &volume.name, &regions.token)?;
    let notice = v1::LeaveRequest {
        volume: link.volume.clone(),
        volume_id: volume.id,
        source_cluster: former.cluster_id,
        caller_cluster: own,
        successor: Some(successor),
        epoch: head.epoch.0,
        via: regions
            .former_sources
            .iter()
            .map(|it| it.cluster_id)
            .collect(),
    };
    let mut sent = link.ask(link.cluster.leave_source(notice.clone())).await;
    if sent
        .as_ref()
        .is_err_and(|it| it.kind() == ErrorKind::Refused)
        && !regions.token.is_empty()
        && let Some(configured) = sources
            .configured(&link.volume)
            .filter(|it| it.url == link.url)
    {
        // The recorded token is for a later source.
        link = configured;
        sent = link.ask(link.cluster.leave_source(notice)).await;
    }
    match sent {
        Ok(true) | Err(ClusterError::NotFound(_)) => {}
        Ok(false) if link.get_volume().await.is_ok_and(|it| it.mirror.is_some()) => {}
        Ok(false) => {
            return Err(
                "it runs an earlier release and accepts writes until `heliofs mirror rejoin`"
                    .to_owned(),
            );
        }
        Err(error) => return Err(explain(&error)),
    }
    let done = record::edit(target, id, |it| it.former_sources.retain(|it| it != former)).await;
    done.map(drop).map_err(|failed| format!("{failed:?}"))
}
