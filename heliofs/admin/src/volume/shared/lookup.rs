//! Looks a volume up, and where its objects are.

use heliofs_proto::v1::Volume;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, ClusterError, MetaUrl};

/// The volume with its secrets.
pub async fn find(cluster: &meta_client::Cluster, name: &str) -> Result<Volume> {
    match cluster.get_volume(name).await {
        Err(ClusterError::NotFound(_)) => Err(Error::no_volume(name)),
        other => Ok(other?),
    }
}

/// The volume of this name in `cluster`.
pub(crate) fn target(cluster: &Cluster, name: &str) -> Target {
    Target {
        cluster: cluster.clone(),
        url: MetaUrl {
            peers: cluster.peers(),
            volume: Some(name.to_owned()),
        },
        volume: name.to_owned(),
    }
}

/// The prefix of a volume's objects in its bucket: its name where it was created.
pub fn prefix(volume: &Volume) -> &str {
    match &volume.mirror {
        Some(mirror) => &mirror.prefix,
        None if volume.prefix.is_empty() => &volume.name,
        None => &volume.prefix,
    }
}

/// Why the lineage or a recovery has made the volume read-only here, and what to do.
pub(crate) fn demotion(volume: &Volume) -> Option<&str> {
    let reason = volume.mirror.as_ref().map(|it| it.demotion_reason.as_str());
    reason.filter(|it| !it.is_empty())
}

/// Whether the volume's first bucket is another cluster's, so that this one never changes it.
pub(crate) fn borrows_bucket(volume: &Volume) -> bool {
    volume.is_drill() || volume.mirror.is_some() && volume.second.is_none()
}

/// Fails with the reason if the volume has a [`demotion`].
pub(crate) fn not_demoted(volume: &Volume) -> Result<()> {
    demotion(volume).map_or(Ok(()), |reason| {
        let (cause, advice) = reason
            .split_once("; ")
            .unwrap_or((reason, "see `heliofs status`"));
        let why = format!("{} is read-only: {cause}", volume.name);
        Err(Error::new(why).with_kind(ErrorKind::ReadOnly).hint(advice))
    })
}

/// Refuses what would change the objects of a volume that is a mirror: they are the source's, which has newer ones than the
/// mirror knows of.
pub(crate) fn not_a_mirror(volume: &Volume) -> Result<()> {
    crate::volume::guard::not_a_drill(volume)?;
    not_demoted(volume)?;
    let Some(mirror) = &volume.mirror else {
        return Ok(());
    };
    Err(Error::new(format!(
        "{} is a mirror: its objects belong to the source volume",
        volume.name
    ))
    .with_kind(ErrorKind::ReadOnly)
    .hint(format!(
        "run the command at the source: {}",
        mirror.source_url()
    )))
}
