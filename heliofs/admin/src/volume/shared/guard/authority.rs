//! Proves that a cluster with a quorum accepts the caller's token for a destructive action.

use heliofs_proto::v1::{UpdateVolumeRequest, Volume};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, ClusterError};

/// Connections may break this often, as they do when a leader dies, before the check gives up.
const ATTEMPTS: u32 = 5;

/// Proof that the caller is authorized. Only this module creates it.
#[derive(Clone, Copy)]
pub(crate) struct Authority(());

/// Sends an empty update for a name that no volume can have. Nodes of every release authorize the
/// call and consult a quorum before they look for the volume.
pub(super) async fn probe(cluster: &Cluster) -> Result<Authority, ClusterError> {
    let mut attempt = 1;
    loop {
        match cluster.update_volume(UpdateVolumeRequest::default()).await {
            Ok(_) | Err(ClusterError::NotFound(_)) => return Ok(Authority(())),
            Err(ClusterError::Unknown { .. }) if attempt < ATTEMPTS => {
                // Unlike an update, a read waits for a node that responds.
                cluster.list_volumes().await?;
                attempt += 1;
            }
            Err(ClusterError::Unknown { peer, detail, .. }) => {
                return Err(ClusterError::NoNode {
                    peers: peer,
                    detail,
                });
            }
            Err(error) => return Err(error),
        }
    }
}

/// Requires an admin token. To any other token, the volumes that it cannot see look absent.
pub(crate) async fn admin(cluster: &Cluster) -> Result<Authority> {
    probe(cluster).await.map_err(|error| match error {
        ClusterError::Denied(why) => Error::new(format!(
            "this command needs an admin token of {}: {why}",
            cluster.peers().join(",")
        ))
        .with_kind(ErrorKind::PermissionDenied)
        .hint("nothing was changed; pass an admin token with --token-file"),
        error => error.into(),
    })
}

/// Requires a token that may write all of `volume`, which `cluster` has just returned. Mounts with
/// such a token delete and rewrite objects too.
pub(crate) async fn writer(cluster: &Cluster, volume: &Volume) -> Result<Authority> {
    not_a_drill(volume)?;
    if volume.read_only {
        return Err(Error::new(format!(
            "this token does not grant write access to {}",
            volume.name
        ))
        .with_kind(ErrorKind::PermissionDenied)
        .hint("nothing was changed; use an admin token or a read-write token of the volume"));
    }
    // The nodes reject this call for a token that is limited to one directory.
    cluster.list_volumes().await?;
    Ok(Authority(()))
}

/// No token authorizes a change of the bucket through a drill copy.
pub(crate) fn not_a_drill(volume: &Volume) -> Result<()> {
    if volume.is_drill() {
        return Err(Error::new(format!(
            "{} is a drill copy: its objects belong to the original volume",
            volume.name
        ))
        .with_kind(ErrorKind::ReadOnly)
        .hint("to recover for real, destroy the copy and run `heliofs load` without --drill"));
    }
    Ok(())
}
