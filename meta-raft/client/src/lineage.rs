//! Asks a region who writes a volume, without sending it a token.
//!
//! The address of a mirror's mirror, or of a source's source, comes from somebody who may not be
//! trusted with the caller's token. The volume's origin stands in for it.

use std::time::Duration;

use heliofs_proto::v1::{self, lineage_client::LineageClient};

use crate::error::ClusterError;
use crate::{Cluster, ClusterOptions, MetaUrl, Token};

const RESPONSE_WITHIN: Duration = Duration::from_secs(3);

/// What a cluster is to a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// It accepts writes in this epoch.
    Writer(u32),
    /// It accepts none, and this is the latest epoch that it knows of.
    ReadOnly(u32),
    /// It does not have the volume.
    Absent,
    /// It does not respond, or has no leader.
    Silent(String),
    /// A server is running there, but it does not tell.
    Unknown(String),
}

/// Asks the cluster at `url` about the volume whose first bucket has the uuid `origin`.
pub async fn role(url: &str, origin: &str, options: &ClusterOptions) -> Role {
    let Ok(url) = url.parse::<MetaUrl>() else {
        return Role::Silent("its address is not known".to_owned());
    };
    let Ok(token) = Token::new(origin) else {
        return Role::Unknown("the volume has no uuid".to_owned());
    };
    let options = ClusterOptions {
        deadline: RESPONSE_WITHIN,
        unreachable_after: RESPONSE_WITHIN,
        attempt_timeout: RESPONSE_WITHIN,
        ..options.clone()
    };
    let (cluster, origin) = (Cluster::new(url.peers, token, options), origin.to_owned());
    let asked = cluster.call_service(v1::RoleRequest { origin }, |channel, ask| async move {
        LineageClient::new(channel).role(ask).await
    });
    match asked.await {
        Ok(Some(it)) if it.writes => Role::Writer(it.epoch),
        Ok(Some(it)) => Role::ReadOnly(it.epoch),
        Ok(None) => Role::Unknown("it runs an earlier release".to_owned()),
        Err(ClusterError::TokenRefused { .. } | ClusterError::NotFound(_)) => Role::Absent,
        Err(ClusterError::NoNode { detail, .. } | ClusterError::NoLeader { detail, .. }) => {
            Role::Silent(detail)
        }
        Err(error) => Role::Unknown(error.to_string()),
    }
}
