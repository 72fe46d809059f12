//! Metrics of backups. Only the leader exports them.

use heliofs_proto::ids::VolumeId;
use meta_core::query;
use meta_leader::clock::now;
use prometheus::Registry;
use prometheus::proto::MetricFamily;

use super::cluster::gauge;
use crate::backup::Board;
use crate::store::State;

pub(super) fn gather(state: &State, board: &Board) -> Vec<MetricFamily> {
    let registry = Registry::new();
    let by_volume = |name, help| gauge(&registry, name, help, &["volume"]);
    let enabled = by_volume(
        "heliofs_meta_backup_enabled_bool",
        "1 if the backup of a writable volume is turned on",
    );
    let age = by_volume(
        "heliofs_meta_backup_age_seconds",
        "Age of a backup's recovery point, or how long this leader has been without one",
    );
    let failing = by_volume(
        "heliofs_meta_backup_failing_bool",
        "1 while the leader cannot write or maintain a backup",
    );
    let bytes = by_volume("heliofs_meta_backup_bytes", "Size of a backup's files");
    let retained = by_volume(
        "heliofs_meta_backup_retained_bytes",
        "Size of the objects that only a backup or a held dump still needs",
    );
    let verify_failed = by_volume(
        "heliofs_meta_backup_verify_failed_bool",
        "1 if the last verification found a backup damaged",
    );
    let verified = by_volume(
        "heliofs_meta_backup_verify_completed_timestamp_seconds",
        "When the last verification of a backup completed, in Unix time; 0 if none has",
    );
    let seconds = |nanos: i64| nanos as f64 / 1e9;
    for volume in &state.volumes() {
        let (id, labels) = (VolumeId(volume.id), [&volume.name]);
        let has_own = state.open_set(id).is_some();
        if volume.mirror.is_some() && !has_own {
            continue;
        }
        // Whoever needs an unreadable record reports it.
        let retention = query::retention(&state.view(), id).unwrap_or_default();
        let is_enabled = has_own || retention.backup.is_some();
        enabled.with_label_values(&labels).set(is_enabled.into());
        let Some(progress) = board.progress(state, id).filter(|_| is_enabled) else {
            continue;
        };
        let since = match progress.recovery_point {
            0 => progress.started,
            known => known,
        };
        let verification = state.backup(id).verification.unwrap_or_default();
        for (gauge, value) in [
            (&age, seconds((now() - since).max(0))),
            (&failing, f64::from(!progress.problem.is_empty())),
            (&bytes, progress.bytes as f64),
            (&retained, board.retained(id) as f64),
            (&verify_failed, f64::from(!verification.error.is_empty())),
            (&verified, seconds(verification.time)),
        ] {
            gauge.with_label_values(&labels).set(value);
        }
    }
    registry.gather()
}
