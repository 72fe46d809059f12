//! Links each problem to the page that says more about it.

pub(crate) use heliofs_admin::health::Problem;
use heliofs_admin::health::Subject;
pub(crate) use heliofs_admin::health::problems::{RECOVERY_POINT_MAX, UNFLUSHED_MAX, fullness};

pub(crate) trait ProblemExt {
    fn href(&self) -> Option<String>;
}

impl ProblemExt for Problem {
    fn href(&self) -> Option<String> {
        let section = match self.subject {
            Subject::Cluster => return None,
            Subject::Client => return Some("/clients".to_owned()),
            Subject::Volume => "volumes",
            Subject::Mirror => "mirrors",
        };
        Some(super::href(section, &self.region, self.volume.as_ref()?))
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use heliofs_admin::health::problems::find;
    use heliofs_proto::v1::{self, QuotaKind};

    use crate::assess::Deployment;
    use crate::fixtures::{backup, deployment, mirror, unreachable, volume};
    use crate::model::{BackupState, Volume};

    /// Each problem's title and its first command.
    fn found(all: &Deployment) -> Vec<String> {
        let each = find(all).into_iter();
        each.map(|it| format!("{}: {}", it.title, it.commands[0].line))
            .collect()
    }

    fn with_backup(state: BackupState) -> Volume {
        let mut volume = volume("photos");
        volume.extras.backup = state;
        volume
    }

    #[test]
    fn a_missing_old_or_unverifiable_backup_is_a_problem_and_an_unknown_one_is_not_called_missing()
    {
        let problems = |state| found(&deployment(vec![vec![with_backup(state)]]));
        assert!(problems(BackupState::Some(backup(60))).is_empty());
        assert!(problems(BackupState::Unknown("denied".to_owned())).is_empty());
        assert_eq!(
            problems(BackupState::None),
            ["photos in r1 has no backup: heliofs backup create helio://r1:7870/photos"]
        );
        let mut broken = backup(3600);
        broken.verification = Some((SystemTime::now(), Some("bad checksum".to_owned())));
        assert_eq!(
            problems(BackupState::Some(broken)),
            [
                "The backup of photos failed its verification: heliofs backup verify helio://r1:7870/photos",
                "The recovery point of photos is 60 min old: heliofs backup status helio://r1:7870/photos",
            ]
        );
    }

    #[test]
    fn a_source_that_still_runs_after_a_forced_promotion_is_a_split_brain() {
        let old = with_backup(BackupState::NotRead);
        let mut new = old.clone();
        new.position.epoch.0 = 1;
        let mut all = deployment(vec![vec![old], vec![new]]);
        assert!(found(&all)[0].starts_with("Two regions accept writes to photos: heliofs mirror rejoin helio://r1:7870/photos --of helio://r2:7870/photos"));
        unreachable(&mut all.regions[0]);
        assert!(found(&all)[1].starts_with("photos has moved from r1 to r2"));
    }

    #[test]
    fn credentials_are_reported_from_a_week_before_their_expiry() {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let problems = |credentials_expire| {
            let mut volume = with_backup(BackupState::NotRead);
            volume.buckets = vec![v1::BucketCheck {
                outcome: v1::bucket_check::Outcome::Usable.into(),
                credentials_expire,
                ..v1::BucketCheck::default()
            }];
            found(&deployment(vec![vec![volume]])).concat()
        };
        assert_eq!([problems(0), problems(now + 8 * 86_400)], ["", ""]);
        assert!(problems(now + 300_000).contains("expire in 3 days"));
        assert!(problems(now - 1).contains("have expired"));
    }

    #[test]
    fn a_demoted_volume_is_reported_with_its_reason() {
        let (mut volume, reason) = (volume("photos"), "Its backup is newer. Recover it.");
        volume.mirror_of = Some(v1::MirrorOf {
            handed_over: true,
            demotion_reason: reason.to_owned(),
            ..v1::MirrorOf::default()
        });
        let problem = find(&deployment(vec![vec![volume]])).remove(0);
        assert_eq!((problem.kind, problem.detail.as_str()), ("demoted", reason));
    }

    #[test]
    fn limits_and_an_idle_copy_backlog_come_with_their_fixes() {
        let mut source = with_backup(BackupState::NotRead);
        (source.used_bytes, source.bytes_max) = (995, 1000);
        source.extras.quotas = vec![v1::Quota {
            kind: QuotaKind::User.into(),
            id: 7,
            used_inodes: 91,
            inodes_max: 100,
            ..v1::Quota::default()
        }];
        let mut copy = mirror("photos", "following", 100);
        let status = copy.replication.as_mut().unwrap();
        status.copy_clients = Some(0);
        status.copies.as_mut().unwrap().pending_segments = 3;
        assert_eq!(
            found(&deployment(vec![vec![source], vec![copy]])),
            [
                "photos in r1 uses 99% of its capacity: heliofs config helio://r1:7870/photos --capacity SIZE",
                "User 7 in photos uses 91% of its inode limit: heliofs quota set helio://r1:7870/photos --uid 7 --inodes N",
                "Nobody copies objects for photos in r2: heliofs mirror worker helio://r2:7870/photos",
            ]
        );
    }
}
