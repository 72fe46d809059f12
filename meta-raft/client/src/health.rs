//! Calls of the Health service.

use std::time::Duration;

use heliofs_proto::limits::MESSAGE_BYTES_MAX;
use heliofs_proto::v1::{self, health_client::HealthClient};

use crate::cluster::Cluster;
use crate::error::ClusterError;

/// After this time, the leader reports the buckets that it is still checking as unknown.
pub const BUCKET_CHECKS_WITHIN: Duration = Duration::from_secs(10);

impl Cluster {
    /// Has the leader check the buckets of one volume or of all. It may reuse results that are at
    /// most `age_max` old. `None` means that its release does not check buckets.
    pub async fn check_buckets(
        &self,
        volume: Option<&str>,
        age_max: Duration,
    ) -> Result<Option<Vec<v1::BucketCheck>>, ClusterError> {
        let body = v1::CheckBucketsRequest {
            volume: volume.unwrap_or_default().to_owned(),
            age_max_ms: u32::try_from(age_max.as_millis()).unwrap_or(u32::MAX),
        };
        let mut options = self.options().clone();
        options.attempt_timeout = options.attempt_timeout.saturating_add(BUCKET_CHECKS_WITHIN);
        let patient = Self::new(self.peers(), self.token(), options);
        let called = patient.call_service(body, |channel, ask| async move {
            let mut client =
                HealthClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            client.check_buckets(ask).await
        });
        Ok(called.await?.map(|response| response.checks))
    }
}
