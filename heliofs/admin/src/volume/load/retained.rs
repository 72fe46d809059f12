//! What a volume goes on retaining when it is created from earlier records.

use heliofs_proto::v1::{ClockCorrection, Moment, Retention};

/// Combines the retention in the records with the one in the backup's catalog, which is newer unless
/// the nodes could not reach the bucket. `recipient` is the public key of an encrypted backup.
pub(crate) fn merge(recorded: Retention, catalog: Retention, recipient: &str) -> Retention {
    // A hold that only one of them has may protect a dump, and an operator can release it.
    let mut holds = catalog.holds;
    for hold in recorded.holds {
        if !holds.iter().any(|it| it.name == hold.name) {
            holds.push(hold);
        }
    }
    let mut backup = catalog.backup.or(recorded.backup);
    if let Some(settings) = &mut backup {
        recipient.clone_into(&mut settings.recipient);
    }
    // What either has released may be deleted already.
    let horizons = catalog.horizon.into_iter().chain(recorded.horizon);
    let mut clock_corrections = [catalog.clock_corrections, recorded.clock_corrections].concat();
    clock_corrections.sort_by_key(ClockCorrection::at);
    clock_corrections.dedup();
    Retention {
        clock_corrections,
        clock_set_back: catalog.clock_set_back.max(recorded.clock_set_back),
        backup,
        horizon: horizons.max_by_key(Moment::at),
        marks: catalog.marks,
        holds,
        removing: false,
        recovered_epoch: catalog.recovered_epoch.max(recorded.recovered_epoch),
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::{BackupSettings, Position};

    use super::*;

    fn moment(name: &str, seq: u64) -> Moment {
        Moment {
            name: name.to_owned(),
            position: Some(Position { epoch: 0, seq }),
            ..Moment::default()
        }
    }

    #[test]
    fn the_newer_settings_and_all_holds_are_kept() {
        let retention = |seconds, horizon, holds| Retention {
            backup: Some(BackupSettings {
                retention_seconds: seconds,
                ..BackupSettings::default()
            }),
            horizon: Some(moment("", horizon)),
            holds,
            ..Retention::default()
        };
        let recorded = retention(60, 5, vec![moment("nightly", 3), moment("weekly", 1)]);
        let catalog = retention(600, 9, vec![moment("nightly", 8)]);
        let mut expected = retention(600, 9, vec![moment("nightly", 8), moment("weekly", 1)]);
        expected.backup.as_mut().unwrap().recipient = "age1".to_owned();
        assert_eq!(merge(recorded, catalog, "age1"), expected);
    }
}
