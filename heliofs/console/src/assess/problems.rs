//! The problems as the console lists them, each with the page that says more about it.

pub(crate) use heliofs_admin::health::Problem;
pub(crate) use heliofs_admin::health::problems::{RECOVERY_POINT_MAX, UNFLUSHED_MAX, fullness};
use heliofs_admin::health::{Command, Subject};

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

/// Makes the outage of a cluster one problem, which names its symptoms and has their commands.
pub(crate) fn merge_outages(problems: Vec<Problem>) -> Vec<Problem> {
    let (mut merged, others): (Vec<_>, Vec<_>) =
        problems.into_iter().partition(|it| it.kind == "cluster");
    for problem in others {
        let is_cause = |it: &&mut Problem| {
            it.kind == "cluster" && problem.symptom_of.as_ref() == Some(&it.region)
        };
        let Some(outage) = merged.iter_mut().find(is_cause) else {
            merged.push(problem);
            continue;
        };
        outage.detail = format!("{} {}.", outage.detail.trim_end(), problem.title);
        // The outage has its own commands for a failover. Removing a node needs a leader.
        let helps = |it: &Command| {
            matches!(problem.subject, Subject::Cluster) && !it.line.contains(" raft remove ")
        };
        for command in problem.commands.iter().filter(|it| helps(it)) {
            if outage.commands.iter().all(|it| it.line != command.line) {
                outage.commands.push(command.clone());
            }
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::SystemTime;

    use heliofs_admin::health::problems::find;
    use heliofs_proto::mirror::Doing;
    use heliofs_proto::v1::{self, QuotaKind};

    use crate::assess::Deployment;
    use crate::fixtures::{backup, deployment, mirror, unreachable, volume};
    use crate::model::{BackupState, Node, Reach, Volume};

    /// Each problem's title and its first command.
    fn found(all: &Deployment) -> Vec<String> {
        let each = find(all).into_iter();
        each.map(|it| format!("{}: {}", it.title, it.commands[0].line))
            .collect()
    }

    #[test]
    fn a_lost_quorum_is_one_problem_that_names_its_symptoms() {
        let source = with_backup(BackupState::Some(backup(1)));
        let mut all = deployment(vec![
            vec![source],
            vec![mirror("photos", Doing::CutOff.name(), 9000)],
        ]);
        let node = |id| Node {
            id: Some(id),
            error: (id > 1).then(|| "connection refused".to_owned()),
            ..Node::default()
        };
        all.regions[0].seen.nodes = Arc::new(vec![node(1), node(2), node(3)]);
        let listed = |all: &Deployment| super::merge_outages(find(all));
        assert_eq!(
            listed(&all).len(),
            4,
            "each is listed while there is a leader"
        );
        all.regions[0].seen.reach = Reach::NoLeader("No node is the leader.".to_owned());
        let [outage] = &listed(&all)[..] else {
            panic!("{:?}", listed(&all))
        };
        for symptom in [
            "1 of 3 nodes",
            "Node 2 of r1",
            "Node 3 of r1",
            "is partitioned from r1",
        ] {
            assert!(outage.detail.contains(symptom), "{}", outage.detail);
        }
        let starts = outage
            .commands
            .iter()
            .filter(|it| it.line.starts_with("systemctl start"));
        assert_eq!(starts.count(), 1);
    }

    #[test]
    fn a_backup_at_the_end_of_a_chain_is_a_problem() {
        let mut end = mirror("photos", "following", 0);
        end.extras.backup = BackupState::Some(backup(1));
        let source = with_backup(BackupState::Some(backup(1)));
        let problems =
            |end: &Volume| found(&deployment(vec![vec![source.clone()], vec![end.clone()]]));
        assert!(problems(&end).is_empty());
        let writer = v1::RegionAddress {
            cluster_id: 9,
            url: "helio://writer/photos".to_owned(),
        };
        end.replication.as_mut().unwrap().upstream = Some(v1::Upstream {
            regions: vec![writer],
            lag_ms: Some(0),
            ..v1::Upstream::default()
        });
        assert!(problems(&end)[0].ends_with("--of helio://writer/photos"));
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
