//! Looks a volume up, and where its objects are.

use heliofs_proto::v1::Volume;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::ClusterError;

/// The volume with its secrets.
pub async fn find(cluster: &meta_client::Cluster, name: &str) -> Result<Volume> {
    match cluster.get_volume(name).await {
        Err(ClusterError::NotFound(_)) => Err(Error::no_volume(name)),
        other => Ok(other?),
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

/// Refuses what would change the objects of a volume that is a mirror: they are the source's, which has newer ones than the
/// mirror knows of.
pub(crate) fn not_a_mirror(volume: &Volume) -> Result<()> {
    crate::volume::guard::not_a_drill(volume)?;
    let Some(mirror) = &volume.mirror else {
        return Ok(());
    };
    Err(Error::new(format!(
        "{} is a mirror: its objects belong to the source volume",
        volume.name
    ))
    .with_kind(ErrorKind::ReadOnly)
    .hint(format!(
        "run the command at the source: {}/{}",
        mirror.source, mirror.volume
    )))
}
