//! The verdicts, on histories that fork.

use super::*;
use crate::index::tests::at;

/// The cluster has begun the last of these epochs, with its backup in `bucket`.
fn writer(cluster: u32, epochs: &[(u32, u64)], bucket: &str) -> Lineage {
    let firsts: Vec<_> = epochs.iter().map(|it| at(it.0, it.1)).collect();
    let positions: Vec<_> = firsts.iter().map(|it| it.position.into()).collect();
    let storage = v1::StorageConfig {
        uuid: bucket.into(),
        bucket: bucket.into(),
        ..Default::default()
    };
    let owner = Owner {
        cluster,
        url: String::new(),
    };
    Lineage::of_writer(owner, &positions, firsts.last().unwrap().time, &storage)
}

fn verdict(lineage: &Lineage, cluster: u32, head: Point) -> &'static str {
    let claim = Claim {
        cluster: Some(cluster),
        ..Claim::at(head.position)
    };
    match lineage.standing(claim) {
        Standing::Current => "current",
        Standing::Behind(_) => "behind",
        Standing::Succeeded { .. } => "succeeded",
    }
}

#[test]
fn a_cluster_is_current_unless_something_shows_a_later_history() {
    assert_eq!(verdict(&Lineage::default(), 1, at(4, 9)), "current");
    let mut lineage = writer(2, &[(3, 10)], "a");
    lineage.newest = Some(at(3, 20));
    for (cluster, head, expected) in [
        (2, at(3, 20), "current"),
        (2, at(3, 25), "current"),
        (7, at(4, 12), "current"),
        (2, at(3, 19), "behind"),
        (2, at(0, 99), "behind"),
        (1, at(0, 99), "succeeded"),
        (1, at(3, 99), "succeeded"),
    ] {
        assert_eq!(
            verdict(&lineage, cluster, head),
            expected,
            "{cluster} {head:?}"
        );
    }
    // The marker of an earlier release names no owner.
    lineage.saw_epoch(5, None);
    assert_eq!(verdict(&lineage, 2, at(3, 20)), "succeeded");
}

#[test]
fn a_cluster_that_passed_the_backup_with_other_commits_or_missed_a_move_is_behind() {
    let mut lineage = Lineage {
        newest: Some(at(0, 20)),
        ..Lineage::default()
    };
    let head = at(0, 30);
    assert_eq!(lineage.to_compare(head.position), Some(at(0, 20).position));
    for (time, is_current) in [(200, true), (201, false)] {
        let claim = Claim {
            committed: Some(time),
            ..Claim::at(head.position)
        };
        assert_eq!(lineage.standing(claim) == Standing::Current, is_current);
    }
    lineage.record(0).backup = Some(Place::new("b", "b", 31));
    assert_eq!(verdict(&lineage, 1, head), "behind");
    assert_eq!(verdict(&lineage, 1, at(0, 31)), "current");
    lineage.moved_to = Some("c".into());
    assert_eq!(verdict(&lineage, 1, at(0, 31)), "behind");
}

#[test]
fn of_two_owners_of_one_epoch_the_later_wins_in_either_order() {
    let rivals = [writer(9, &[(1, 10)], "a"), writer(2, &[(1, 11)], "b")];
    for first in 0..2 {
        let mut lineage = rivals[first].clone();
        lineage.merge(rivals[1 - first].clone());
        assert_eq!(verdict(&lineage, 9, at(1, 50)), "succeeded");
        assert_eq!(verdict(&lineage, 2, at(1, 11)), "current");
    }
}

#[test]
fn dropped_commits_are_counted_from_the_fork() {
    let mut lineage = writer(1, &[(3, 11)], "a");
    lineage.newest = Some(at(3, 15));
    let dropped = |from: Point| {
        lineage
            .dropped(Claim::at(from.position))
            .map(|it| it.commits)
    };
    assert_eq!(dropped(at(3, 15)), None);
    assert_eq!(dropped(at(3, 12)), Some(3));
    assert_eq!(dropped(at(0, 4)), Some(11));
    assert_eq!(dropped(at(0, 40)), Some(5));
    assert!(lineage.continues(at(0, 10).position) && !lineage.continues(at(0, 11).position));
}

fn holding(uuid: &str, periods: &[(Point, Point)]) -> Holding {
    Holding {
        timeline: Default::default(),
        uuid: Some(uuid.into()),
        periods: periods.to_vec(),
    }
}

#[test]
fn a_time_belongs_to_the_latest_epoch_that_had_begun() {
    // The first source went on committing long after the promotion at 1110.
    let mut lineage = writer(2, &[(1, 11)], "b");
    lineage.merge(writer(1, &[(1, 11), (2, 21)], "a"));
    let both = [
        holding("a", &[(at(0, 2), at(0, 190)), (at(2, 21), at(2, 30))]),
        holding("b", &[(at(1, 11), at(1, 20))]),
    ];
    for (time, index, epoch) in [(1100, 0, 0), (1150, 1, 1), (2000, 1, 1), (9999, 0, 2)] {
        assert_eq!(
            lineage.locate(time, &both).unwrap(),
            Some((index, Epoch(epoch)))
        );
    }
    assert_eq!(lineage.locate(5, &both).unwrap(), None);
    let error = lineage.locate(1150, &both[..1]).unwrap_err();
    assert!(error.to_string().contains("moved to b"), "{error}");
}

#[test]
fn the_last_state_holds_only_while_no_later_commit_is_known() {
    let held = [holding("a", &[(at(0, 2), at(0, 10))])];
    let is_covered = |lineage: &Lineage| lineage.locate(500, &held).is_ok();
    assert!(is_covered(&Lineage::default()));
    assert!(is_covered(&writer(2, &[(3, 11)], "a")));
    assert!(is_covered(&writer(2, &[(3, 5)], "a")));
    assert!(!is_covered(&writer(2, &[(3, 12)], "a")));
    let (mut moved, mut succeeded) = (Lineage::default(), Lineage::default());
    moved.record(0).backup = Some(Place::new("b", "b", 11));
    succeeded.saw_epoch(1, None);
    assert!(!is_covered(&moved) && !is_covered(&succeeded));
}
