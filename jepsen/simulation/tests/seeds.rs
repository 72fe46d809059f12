//! The command as developers use it.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::process::Command;

fn simulate(arguments: &[&str]) -> (bool, String) {
    let ran = Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args(arguments)
        .output()
        .unwrap();
    (
        ran.status.success(),
        String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap(),
    )
}

#[test]
fn a_seed_gives_the_same_trace_each_time_and_another_seed_another() {
    let trace = |seed: u64| simulate(&["--trace", "--seed", &seed.to_string()]).1;
    let traces: Vec<String> = (1..=30).map(trace).collect();
    for (seed, first) in (1..).zip(&traces) {
        assert!(
            first.contains(" begins") && first.contains("last Ok "),
            "{first}"
        );
        assert!(*first == trace(seed), "seed {seed}");
    }
    assert!(traces.windows(2).all(|pair| pair[0] != pair[1]));
}

#[test]
fn schedules_with_faults_break_no_promise() {
    let (is_valid, said) = simulate(&["--seeds", "1000", "--jobs", "1"]);
    assert!(is_valid, "{said}");
}

#[test]
fn each_rule_that_is_broken_on_purpose_is_noticed() {
    for (variant, by) in [
        ("no-check", "covering"),
        ("sent-again", ""),
        ("new-id", "refusals"),
        ("no-holder", ""),
        ("early-yield", ""),
        ("trust-stays", ""),
        ("quiet-change", ""),
        ("hasty-leader", "open files"),
        ("hasty-lock", "locks"),
    ] {
        let (is_valid, said) = simulate(&["--seeds", "10000", "--jobs", "1", "--variant", variant]);
        assert!(
            !is_valid && said.starts_with("seed ") && said.contains(by),
            "{variant}: {said}"
        );
        let seed = said.split([' ', ':']).nth(1).unwrap();
        assert!(
            simulate(&["--seed", seed]).0,
            "{seed} fails without {variant}, too"
        );
    }
}

#[test]
fn a_file_that_was_made_a_while_ago_is_not_taken_for_empty() {
    let (is_valid, said) = simulate(&["--scene", "repeated-create", "--seeds", "20"]);
    assert!(is_valid, "{said}");
}

#[test]
fn a_file_that_was_closed_without_its_lease_covers_no_later_write() {
    let (is_valid, said) = simulate(&["--scene", "early-close", "--seeds", "20"]);
    assert!(is_valid, "{said}");
}

#[test]
fn a_commit_is_not_refused_for_being_quicker_than_its_create() {
    let (is_valid, said) = simulate(&["--scene", "quick-save", "--seeds", "20"]);
    assert!(is_valid, "{said}");
}

#[test]
fn a_late_removal_takes_effect_where_others_have_only_looked() {
    let (is_valid, said) = simulate(&["--scene", "late-removal", "--seeds", "20"]);
    assert!(is_valid, "{said}");
}

#[test]
fn a_late_removal_leaves_what_others_have_written_since() {
    let scene = ["--scene", "removal-of-written", "--seeds", "50"];
    let (is_valid, said) = simulate(&scene);
    assert!(is_valid, "{said}");
    let (is_valid, said) = simulate(&[&scene[..], &["--variant", "no-check"]].concat());
    assert!(
        !is_valid && said.contains("a later write is removed"),
        "{said}"
    );
}

#[test]
fn a_mount_that_is_alone_again_answers_ahead_and_loses_nothing_to_who_comes_back() {
    let (is_valid, said) = simulate(&["--scene", "alone-again", "--seeds", "300"]);
    assert!(is_valid, "{said}");
}

#[test]
fn a_new_leader_lets_nobody_past_a_holder_that_is_some_seconds_late() {
    let (is_valid, said) = simulate(&["--scene", "slow-return", "--seeds", "50"]);
    assert!(is_valid, "{said}");
}

#[test]
fn names_that_were_answered_take_effect_once_after_their_session_has_ended() {
    let scene = ["--scene", "lost-session", "--seeds", "50"];
    let (is_valid, said) = simulate(&scene);
    assert!(is_valid, "{said}");
    for variant in ["forgetful", "new-id"] {
        assert!(
            !simulate(&[&scene[..], &["--variant", variant]].concat()).0,
            "{variant}"
        );
    }
}
