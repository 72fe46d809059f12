//! Reads the summary of a volume's continuous backup.

use std::time::Duration;

use crate::Target;
use crate::backup::{self, BackupInfo, State};
use crate::health::model::{Backup, BackupState};
use crate::health::text;

/// Called about twice a minute for each volume that may have a backup here. `target` has the
/// viewer's token. An error becomes [`BackupState::Unknown`], and never [`BackupState::None`].
pub(super) async fn read(target: &Target) -> BackupState {
    match backup::status_of(target).await {
        Ok(info) if matches!(info.state, State::Off | State::Mirror | State::Expiring) => {
            BackupState::None
        }
        Ok(info) if info.state == State::Removing && info.problem.is_none() => BackupState::None,
        Ok(info) => BackupState::Some(summary(info)),
        Err(error) => BackupState::Unknown(text::sentence(error.message())),
    }
}

fn summary(info: BackupInfo) -> Backup {
    let time = text::from_unix_nanos;
    let mut windows: Vec<_> = info
        .windows
        .iter()
        .map(|it| (time(it.from), time(it.to)))
        .collect();
    let recovery_point = info.recovery_point.map(time);
    // The state after the last change holds for as long as the volume is idle.
    if let (Some((_, end)), Some(point)) = (windows.last_mut(), recovery_point) {
        *end = point.max(*end);
    }
    Backup {
        problem: info.failure(),
        is_full: info.is_full,
        age: info.age_seconds.map(Duration::from_secs_f64),
        bucket: info.bucket,
        retention: Duration::from_secs(info.retention_seconds),
        recovery_point,
        windows,
        retained_bytes: info.retained_bytes,
        verification: info.verification.map(|it| (time(it.time), it.error)),
    }
}
