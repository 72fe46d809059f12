//! Remembers that `load` or `backup recover` took a prefix from a cluster that only looked stopped.
//!
//! A firewall or a maintenance window looks the same, so the takeover stays unconfirmed until the
//! operator says that the former cluster is dead.

use blockstore::object::marker::checksum;
use blockstore::{Bucket, StoreError};
use heliofs_sdk::internal::While;
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;
use serde::{Deserialize, Serialize};

use super::{Authority, Owned, all_refuse};

/// The object's name below the volume's prefix.
const NAME: &str = ".heliofs-takeover";

/// Its approximate length.
const BYTES: u64 = 256;

/// An unconfirmed takeover.
#[derive(Serialize, Deserialize)]
pub(crate) struct Takeover {
    format: u32,
    /// The former cluster's nodes, as `host:port`.
    nodes: Vec<String>,
    /// The nodes of the cluster that took over, and the epoch that it began.
    successor: Vec<String>,
    epoch: u32,
}

/// Records that the prefix was taken from the cluster of `nodes`.
pub(crate) async fn record(
    _: Authority,
    bucket: &Bucket,
    nodes: &[String],
    successor: &Cluster,
    epoch: u32,
) -> Result<()> {
    let takeover = Takeover {
        format: 1,
        nodes: nodes.to_vec(),
        successor: addresses(successor).await?,
        epoch,
    };
    Ok(bucket.put(NAME, checksum::encode(&takeover)).await?)
}

/// Removes the record, because the operator has confirmed the takeover.
pub(crate) async fn confirm(owned: &Owned<'_>) -> Result<(), StoreError> {
    owned.delete(NAME).await
}

/// The prefix's unconfirmed takeover, if there is one.
pub(crate) async fn unconfirmed(bucket: &Bucket) -> Result<Option<Takeover>> {
    match bucket.get_optional(NAME, BYTES).await? {
        Some(bytes) => checksum::decode(&bytes)
            .map(Some)
            .while_(format!("read `{}`", bucket.key(NAME))),
        None => Ok(None),
    }
}

pub(crate) async fn addresses(cluster: &Cluster) -> Result<Vec<String>> {
    let nodes = cluster.status().await?.nodes;
    Ok(nodes.into_iter().map(|node| node.address).collect())
}

/// Whether nothing but `own` listens at these addresses. They come from the bucket, which any mount
/// can write, so they are never sent a token.
pub(crate) async fn are_stopped(nodes: &[String], own: &Cluster) -> Result<bool> {
    let own = addresses(own).await?;
    let mut others = nodes.to_vec();
    others.retain(|address| !own.contains(address));
    Ok(all_refuse(&others).await)
}

impl Takeover {
    /// Whether the former cluster still looks stopped from the cluster `own`.
    pub(crate) async fn is_still_stopped(&self, own: &Cluster) -> Result<bool> {
        are_stopped(&self.nodes, own).await
    }

    /// Whether this takeover began `epoch`, and the cluster that made it looks stopped too.
    pub(crate) async fn has_ended(&self, epoch: u32, own: &Cluster) -> Result<bool> {
        Ok(self.epoch == epoch && are_stopped(&self.successor, own).await?)
    }

    /// The error for a command that would delete objects.
    pub(crate) fn rejection(&self) -> Error {
        Error::new(format!(
            "the volume was restored from a dump or a backup of helio://{}, which may still need its objects",
            self.nodes.join(",")
        ))
        .hint(
            "nothing was changed. If that cluster will never serve the volume again, use \
             --i-know-the-source-is-dead. `heliofs destroy --force` removes this copy and keeps the objects",
        )
    }
}
