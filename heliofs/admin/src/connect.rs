//! Finds the cluster that stores a volume.

use heliofs_sdk::Result;
use heliofs_sdk::internal::{Connected, Target};
use meta_client::MetaUrl;

use crate::volume::ClusterAccess;

/// The volume at `url`, which is `helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME`.
///
/// If the deployment stores the volume in another meta store, the result refers to that one. The
/// volume need not exist yet, and an unreachable cluster is reported by the first operation.
///
/// # Errors
///
/// Fails if `url` is malformed or names no volume.
pub async fn connect(url: &str, access: ClusterAccess) -> Result<Target> {
    let url: MetaUrl = url.parse()?;
    let cluster = access.connect(url.peers.clone());
    Ok(Connected { url, cluster }.target(None)?.located().await)
}
