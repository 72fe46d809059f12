//! Calls of the Clock service.

use std::time::Duration;

use heliofs_proto::v1::{self, clock_client::ClockClient};

use crate::cluster::Cluster;
use crate::error::ClusterError;

impl Cluster {
    /// Makes the cluster believe a leader's clock that has jumped back. Returns the size of that jump.
    ///
    /// # Errors
    ///
    /// The token is not an admin's, or the nodes are of an earlier release.
    #[doc(hidden)]
    pub async fn accept_clock(&self) -> Result<Duration, ClusterError> {
        let called = self.call_service(v1::AcceptClockRequest {}, |channel, ask| async move {
            ClockClient::new(channel).accept(ask).await
        });
        let response = called.await?.ok_or_else(|| {
            ClusterError::Invalid(
                "the metadata nodes run an earlier release: upgrade them".to_owned(),
            )
        })?;
        Ok(Duration::from_nanos(response.set_back))
    }
}
