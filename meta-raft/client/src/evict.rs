//! Calls of the Clients service.

use heliofs_proto::ids::SessionId;
use heliofs_proto::v1::{self, clients_client::ClientsClient};

use crate::cluster::Cluster;
use crate::error::ClusterError;

impl Cluster {
    /// Ends a session as its timeout would, and succeeds if it has already ended.
    ///
    /// # Errors
    ///
    /// The token is not an admin's, the volume is a mirror, or the nodes are of an earlier release.
    pub async fn evict(&self, volume: &str, session: SessionId) -> Result<(), ClusterError> {
        let body = v1::EvictRequest {
            volume: volume.to_owned(),
            session: session.0,
        };
        let called = self.call_service(body, |channel, ask| async move {
            ClientsClient::new(channel).evict(ask).await
        });
        called.await?.map(drop).ok_or_else(|| {
            ClusterError::Invalid(
                "the metadata nodes run an earlier release, which cannot evict clients: upgrade \
                 all of them, or stop the client and wait for its session to time out"
                    .to_owned(),
            )
        })
    }
}
