//! Calls of the Backups service.

use heliofs_proto::ids::Position;
use heliofs_proto::limits::MESSAGE_BYTES_MAX;
use heliofs_proto::v1::backups_client::BackupsClient;
use heliofs_proto::v1::{self, change_backup_request::Change};

use crate::cluster::Cluster;
use crate::error::ClusterError;

impl Cluster {
    /// The backups of one volume or of all. `secrets` gives an admin the credentials of separate
    /// backup buckets. `None` means that the leader is of a release without backups.
    pub async fn backups(
        &self,
        volume: Option<&str>,
        secrets: bool,
    ) -> Result<Option<Vec<v1::BackupStatus>>, ClusterError> {
        let volume = volume.unwrap_or_default().to_owned();
        let body = v1::BackupStatusRequest { volume, secrets };
        let called = self.call_service(body, |channel, ask| async move {
            let client = BackupsClient::new(channel);
            let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
            client.status(ask).await
        });
        Ok(called.await?.map(|response| response.volumes))
    }

    /// Changes a volume's backup, and returns the volume's position afterwards.
    pub async fn change_backup(
        &self,
        volume: &str,
        change: Change,
    ) -> Result<Position, ClusterError> {
        let body = v1::ChangeBackupRequest {
            volume: volume.to_owned(),
            change: Some(change),
        };
        let called = self.call_service(body, |channel, ask| async move {
            BackupsClient::new(channel).change(ask).await
        });
        match called.await? {
            Some(changed) => Ok(changed.position.map(Position::from).unwrap_or_default()),
            None => Err(ClusterError::Invalid(
                "the nodes run a release without backups: upgrade them first".to_owned(),
            )),
        }
    }
}
