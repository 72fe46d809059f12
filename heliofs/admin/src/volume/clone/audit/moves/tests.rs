//! Histories in which directory 1 is listed at position 10, and directory 2 at position 20.

use super::{Event, Moves, Place};

fn place(path: &str) -> Place {
    let (directory, name) = path.split_once('/').unwrap();
    Place {
        name: name.into(),
        directory: directory.parse().unwrap(),
    }
}

fn rename(from: &str, to: &str) -> Event {
    Event::Rename {
        from: place(from),
        to: place(to),
        may_replace: true,
    }
}

fn seen(path: &str, is_directory: bool) -> Event {
    Event::Seen {
        place: place(path),
        is_directory,
    }
}

fn history(events: Vec<(u64, Event)>) -> Moves {
    let mut moves = Moves::default();
    moves.listed(10, 1);
    moves.listed(20, 2);
    for (seq, event) in events {
        moves.record(seq, event);
    }
    moves
}

#[track_caller]
fn assert_suspects(moves: &Moves, paths: &[&str]) {
    let expected = paths.iter().copied().map(place).collect();
    assert_eq!(moves.suspects().places, expected);
}

#[test]
fn a_file_that_evades_every_lookup_stays_suspect() {
    let mut moves = history(vec![(20, rename("2/f", "1/f"))]);
    let (mut here, mut there) = ("1/f", "2/f");
    for seq in 21..100 {
        assert_suspects(&moves, &[here]);
        moves.record(seq, seen(here, false));
        moves.record(seq, rename(here, there));
        (here, there) = (there, here);
    }
    moves.record(100, seen(here, false));
    moves.record(101, rename(here, there));
    assert_suspects(&moves, &[]);
}

#[test]
fn a_rename_that_may_have_been_rejected_leaves_both_names_suspect() {
    let moves = history(vec![(15, rename("2/f", "1/f")), (25, rename("1/f", "7/g"))]);
    assert_suspects(&moves, &["1/f", "7/g"]);
}

#[test]
fn programs_that_never_stop_publishing_need_one_round_of_lookups() {
    let mut moves = history(Vec::new());
    for seq in 1..100 {
        moves.record(seq, rename("1/part", "1/a"));
        moves.record(seq, rename("2/part", "1/b"));
        moves.record(seq, rename(&format!("{}/part", 100 + seq), "2/c"));
        moves.record(seq, rename("7/elsewhere", &format!("8/{seq}")));
        moves.record(seq, Event::Unlink(place("2/c")));
    }
    assert_suspects(&moves, &["1/a", "1/b", "2/c"]);
    for (seq, path) in [(30, "1/a"), (40, "1/b"), (50, "2/c")] {
        moves.record(seq, seen(path, false));
    }
    assert_suspects(&moves, &[]);
}

#[test]
fn a_file_is_traced_out_of_a_directory_that_vanished_unseen() {
    let put = Event::Put {
        path: vec!["d".into(), "last".into()],
        removes: true,
    };
    for (end, is_directory) in [
        (Event::Rmdir(place("1/d")), false),
        (Event::RemoveTree(place("9/above")), false),
        (rename("1/other", "1/d"), true),
        (put, false),
    ] {
        let mut moves = history(vec![
            (15, rename("2/d", "1/d")),
            (25, rename("7/f", "1/f")),
            (27, rename("8/later", "1/later")),
            (30, seen("1/d", is_directory)),
        ]);
        assert_suspects(&moves, &[]);
        moves.record(26, end);
        assert_suspects(&moves, &["1/f"]);
    }
}

#[test]
fn a_file_is_traced_through_a_long_chain_of_removed_directories() {
    let mut moves = history(vec![(900, rename("7/f", "1/f"))]);
    moves.lost_directory(30);
    for seq in (30..=900).step_by(10) {
        let path = format!("1/{seq}");
        moves.record(seq, rename("8/d", &path));
        moves.record(seq + 11, Event::Rmdir(place(&path)));
        moves.record(1000, seen(&path, false));
    }
    assert_suspects(&moves, &["1/f"]);
}

#[test]
fn a_hard_link_is_suspect_if_the_other_name_may_have_left_the_tree() {
    let losses: [fn(&mut Moves); 3] = [
        |moves| moves.record(16, Event::Unlink(place("2/f"))),
        |moves| moves.lost_directory(16),
        |moves| moves.shared.extend([5]),
    ];
    for lose in losses {
        let to = place("1/f");
        let mut moves = history(vec![(15, Event::Link { ino: 5, to })]);
        assert_suspects(&moves, &[]);
        lose(&mut moves);
        assert_suspects(&moves, &["1/f"]);
        moves.settled.insert(5);
        assert_suspects(&moves, &[]);
    }
}

#[test]
fn deleting_an_object_elsewhere_does_not_concern_an_unchanged_tree() {
    let put = Event::Put {
        path: vec!["key".into()],
        removes: true,
    };
    let mut moves = history(vec![(5, rename("7/f", "8/f")), (6, put)]);
    assert_suspects(&moves, &[]);
    moves.found_changed(10);
    assert_suspects(&moves, &["8/f"]);
}

#[test]
fn a_removed_directory_hides_nothing_unless_a_tree_was_removed() {
    let mut moves = history(vec![(5, rename("7/f", "8/f"))]);
    moves.found_removed(20);
    assert_suspects(&moves, &[]);
    moves.record(15, Event::RemoveTree(place("1/two")));
    assert_suspects(&moves, &["8/f"]);
}

#[test]
fn moves_elsewhere_matter_only_until_a_directory_has_left_the_tree() {
    let mut moves = history(vec![
        (15, rename("2/d", "6/d")),
        (22, rename("7/f", "1/f")),
        (24, rename("1/six", "9/six")),
        (26, rename("8/later", "9/later")),
        (30, seen("6/d", true)),
    ]);
    moves.leads_outside(31, place("9/six"));
    moves.leads_outside(31, place("6/d"));
    assert_eq!(moves.end(), 31);
    assert_suspects(&moves, &["1/f"]);
}
