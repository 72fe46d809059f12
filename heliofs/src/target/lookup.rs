//! Looks a volume up, and where its objects are.

use heliofs_proto::v1::Volume;
use meta_client::ClusterError;

use crate::show::failure::{Failure, Outcome};

/// The volume with its secrets.
pub(crate) async fn find(cluster: &meta_client::Cluster, name: &str) -> Outcome<Volume> {
    match cluster.get_volume(name).await {
        Err(ClusterError::NotFound(_)) => Err(Failure::no_volume(name)),
        other => Ok(other?),
    }
}

/// The prefix of a volume's objects in its bucket: its name where it was created.
pub(crate) fn prefix(volume: &Volume) -> &str {
    match &volume.mirror {
        Some(mirror) => &mirror.prefix,
        None if volume.prefix.is_empty() => &volume.name,
        None => &volume.prefix,
    }
}

/// Refuses what would change the objects of a volume that is a mirror: they are the source's, which has newer ones than the
/// mirror knows of.
pub(crate) fn not_a_mirror(volume: &Volume) -> Outcome {
    crate::volume::guard::not_a_drill(volume)?;
    let Some(mirror) = &volume.mirror else {
        return Ok(());
    };
    Err(Failure::new(format!(
        "{} is a mirror: its objects are the source's",
        volume.name
    ))
    .hint(format!(
        "do it at the source: {}/{}",
        mirror.source, mirror.volume
    )))
}
