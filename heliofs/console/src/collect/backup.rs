//! Reads the summary of a volume's continuous backup.

use heliofs_admin::Target;

use crate::model::BackupState;

/// Called about twice a minute for each volume that the cluster writes. `target` has the viewer's
/// token. An error becomes [`BackupState::Unknown`], and never [`BackupState::None`].
pub(super) async fn read(_target: &Target) -> BackupState {
    BackupState::Unknown("This build cannot read backups.".to_owned())
}
